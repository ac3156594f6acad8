#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;

options! {
    struct Sample {
        rendezvous_port: u16 => master_port;
        dry_run: bool;
    }
}

type Request = WithOptions<LeaseOrder, Sample>;

fn lease_request() -> LeaseOrder {
    LeaseOrder::new(1, 60_000, vec!["true".to_owned()])
}

#[test]
fn unset_options_leave_the_released_request_unchanged() {
    let request = LeaseRequest::new(lease_request(), LeaseOptions::default());
    let released = serde_json::to_string(&lease_request()).unwrap();
    assert_eq!(serde_json::to_string(&request).unwrap(), released);
    assert_eq!(serde_json::from_str::<LeaseRequest>(&released).unwrap(), request);
    assert_eq!(request.options.fields(), Fields::default());
}

#[test]
fn an_option_is_sent_in_the_request_object_and_becomes_a_field() {
    let options = Sample {
        rendezvous_port: Some(29_400),
        dry_run: Some(true),
    };
    let request = Request::new(lease_request(), options);
    let sent = json!(request);
    assert_eq!((&sent["devices"], &sent["dry_run"]), (&json!(1), &json!(true)));
    let received: Request = serde_json::from_str(&sent.to_string()).unwrap();
    assert_eq!(received, request);
    assert_eq!(json!(received.options.fields()), json!({ "master_port": 29_400 }));
    // An older node must not run the lease without the option.
    assert!(serde_json::from_value::<LeaseOrder>(sent).is_err());
}

#[test]
fn an_invalid_member_is_rejected() {
    for (members, expected) in [
        (r#""dry_rum":true"#, "unknown field `dry_rum`"),
        (r#""dry_run":1"#, "expected a boolean at line 1 column 12"),
        (r#""dry_run":true,"dry_run":false"#, "duplicate field `dry_run`"),
        (r#""devices":2"#, "duplicate field `devices`"),
    ] {
        let text = format!(r#"{{{members},"devices":1,"duration_ms":60000,"command":["true"]}}"#);
        let error = serde_json::from_str::<Request>(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{members}: {error}");
    }
}
