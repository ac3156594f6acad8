//! A lease's charges in its history, rounded as on its bill.

use holdfast_client::history;
use holdfast_proto::billing::money::{round, signed};
use holdfast_proto::event::Event;

/// Describes a charge by how much it adds to the rounded total, and adds it to `total_micros`.
pub(super) fn sentence(event: &Event, total_micros: &mut i64, currency: &str) -> Option<String> {
    let mut line = match event {
        Event::LeaseCharged(line) if !currency.is_empty() => line.clone(),
        _ => return None,
    };
    let before = round(*total_micros, currency);
    *total_micros = total_micros.saturating_add(signed(line.amount_micros));
    line.amount_micros = round(*total_micros, currency).abs_diff(before);
    Some(history::sentence(&Event::LeaseCharged(line), &|_| None, currency))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::id::{Cursor, Epoch, LeaseId};
    use holdfast_proto::tariff::ChargeLine;
    use holdfast_proto::time::{Span, Timestamp};

    use super::*;

    #[test]
    fn charges_add_up_and_do_not_call_unmetered_time_free() {
        let event = Event::LeaseCharged(ChargeLine {
            lease: LeaseId::from_index(1),
            epoch: Epoch(1),
            meter: "device-time".parse().unwrap(),
            from: Timestamp(0),
            until: Timestamp(8_000),
            unpaid: Span(2_000),
            micros_per_hour: 3_600_000,
            amount_micros: 6_000,
            opened_at: Cursor::default(),
        });
        let mut total = 0;
        for amount in ["0.01 USD", "0.00 USD", "0.01 USD"] {
            let text = sentence(&event, &mut total, "USD").unwrap();
            assert!(text.starts_with(amount) && text.contains("; 2s unmetered"), "{text}");
        }
    }
}
