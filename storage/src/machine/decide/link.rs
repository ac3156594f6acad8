//! Validates and stores operators' templates for web apps on a lease's ports, and validates the ports themselves.

use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::Name;
use holdfast_proto::link::{DEFAULT_IMAGES_MAX, PORTS_MAX, Port, TEMPLATES_MAX, Template};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version;

use super::super::draft::Draft;
use super::{fields, validate};

/// A title is shown on a button.
const TITLE_BYTES_MAX: usize = 63;
/// The scripts are copied into each lease that uses the template.
const SCRIPT_BYTES_MAX: usize = 4_096;

pub(super) fn set_template(draft: &mut Draft, name: &Name, template: Option<&Template>) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::WORKSPACES, "templates")?;
    let (entity, mut changed) = (Entity::Template(name.clone()), Fields::default());
    let exists = draft.state().fields_of(&entity).template.is_some();
    match template {
        // The CLI accepts a template name or a port number in the same argument.
        Some(_) if name.as_str() == "none" || name.as_str().bytes().all(|byte| byte.is_ascii_digit()) => {
            return Err(validate::out_of_range("template", name, "neither a number nor `none`"));
        }
        Some(template) => check_template(template)?,
        None if exists => {}
        None => {
            return Err(validate::out_of_range(
                "template",
                name,
                "one that an operator has added",
            ));
        }
    }
    let count = draft.state().templates().count() + usize::from(!exists);
    validate::within("number of templates", count, 0..=TEMPLATES_MAX)?;
    changed.template = Some(Box::new(template.cloned().unwrap_or_default()));
    fields::set(draft, entity, changed);
    Ok(())
}

fn check_template(template: &Template) -> Result<(), Rejection> {
    validate::within("port", template.port, 1..=u16::MAX)?;
    validate::within("bytes of the title", template.title.len(), 0..=TITLE_BYTES_MAX)?;
    validate::within("bytes of the command", template.command.len(), 1..=SCRIPT_BYTES_MAX)?;
    validate::within("bytes of the setup", template.setup.len(), 0..=SCRIPT_BYTES_MAX)?;
    validate::without_nul("command", &template.command)?;
    validate::without_nul("setup", &template.setup)?;
    validate::within("number of images", template.default_for.len(), 0..=DEFAULT_IMAGES_MAX)
}

pub(super) fn check_ports(ports: &[Port]) -> Result<(), Rejection> {
    validate::within("number of ports", ports.len(), 0..=PORTS_MAX)?;
    for (at, port) in ports.iter().enumerate() {
        validate::within("port", port.port, 1..=u16::MAX)?;
        if ports[..at].iter().any(|other| other.port == port.port) {
            return Err(validate::out_of_range("port", port.port, "used by one template only"));
        }
        let Some(template) = &port.template else { continue };
        check_template(template)?;
        if port.public && !template.allow_public {
            let allowed = "private, because its template lets visitors run code";
            return Err(validate::out_of_range("port", port.port, allowed));
        }
    }
    Ok(())
}
