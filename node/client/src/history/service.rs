//! Events about services as text.

use holdfast_proto::event::Event;

pub(super) fn sentence(event: &Event) -> Option<String> {
    let what = match event {
        Event::ServiceConfigured(configured) => match &configured.revision {
            Some(revision) => format!("revision {} created", revision.number),
            None => "settings changed".to_owned(),
        },
        Event::ServiceStatusChanged(changed) => super::wording::reason(&changed.reason),
        Event::ServiceScaled(scaled) => format!("scaled from {} to {}: {}", scaled.from, scaled.to, scaled.reason),
        Event::InstanceChanged(changed) => format!("{} {}", changed.lease, super::wording::reason(&changed.reason)),
        Event::ServiceKeyChanged(changed) if changed.key.is_some() => format!("API key {} created", changed.id),
        Event::ServiceKeyChanged(changed) => format!("API key {} revoked", changed.id),
        Event::ServiceMetered(metered) => {
            let requests = metered
                .rollup
                .usage
                .iter()
                .map(|usage| u128::from(usage.counts.requests));
            format!("{} requests metered", requests.sum::<u128>())
        }
        Event::ServiceDeleted(_) => "removed".to_owned(),
        _ => return None,
    };
    Some(format!("service {}: {what}", event.service()?))
}
