//! Reachability, quorum and clock offset of the nodes in the credentials.
//!
//! Uses only `/readyz`, because a machine that has merely joined holds no access token.

use std::error::Error;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_api::forward;
use holdfast_base::env::Clock;
use holdfast_base::error::chain;
use holdfast_client::credentials::Credentials;
use holdfast_consensus::stamp::TRUST_MS;
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::header::DATE;

use super::{Check, Status};

/// A node's response to `/readyz`.
struct Response {
    is_ready: bool,
    /// How far the node's clock is ahead of ours.
    offset_ms: Option<i64>,
}

pub(crate) async fn checks(
    credentials: Option<Result<Credentials, Box<dyn Error>>>,
    clock: &dyn Clock,
    timeout: Duration,
) -> Vec<Check> {
    let Some(credentials) = credentials else {
        return vec![Check::ok("cluster", "none configured")];
    };
    match credentials.and_then(|credentials| Ok((connect(&credentials)?, credentials.addresses))) {
        Ok((http, addresses)) => {
            let probe = async |address: &String| (address.clone(), request(&http, address, clock, timeout).await);
            evaluate(&join_all(addresses.iter().map(probe)).await)
        }
        Err(error) => vec![Check::error(
            "cluster",
            chain(&*error),
            "correct credentials.toml, or HOLDFAST_ADDRESS, HOLDFAST_CA and HOLDFAST_TOKEN",
        )],
    }
}

fn connect(credentials: &Credentials) -> Result<reqwest::Client, Box<dyn Error>> {
    Ok(forward::peers(credentials.tls()?).map_err(holdfast_client::ClientError::Setup)?)
}

async fn request(
    http: &reqwest::Client,
    address: &str,
    clock: &dyn Clock,
    timeout: Duration,
) -> Result<Response, String> {
    let sent_ms = clock.wall_ms().cast_signed();
    let response = http
        .get(format!("https://{address}/readyz"))
        .timeout(timeout)
        .send()
        .await;
    let response = response.map_err(|error| chain(&error.without_url()))?;
    let date = response
        .headers()
        .get(DATE)
        .and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
    Ok(Response {
        is_ready: response.status().is_success(),
        offset_ms: date.map(|date| offset_ms(sent_ms, date.as_millisecond(), clock.wall_ms().cast_signed())),
    })
}

/// The smallest offset that explains a `Date` header, so that neither its rounding nor latency counts as skew.
fn offset_ms(sent_ms: i64, date_ms: i64, received_ms: i64) -> i64 {
    (date_ms - received_ms).max(0) + (date_ms + 1_000 - sent_ms).min(0)
}

fn evaluate(nodes: &[(String, Result<Response, String>)]) -> Vec<Check> {
    let any_ready = nodes
        .iter()
        .any(|(_, response)| response.as_ref().is_ok_and(|response| response.is_ready));
    let problem = |detail: String, fix: &str| Check {
        status: if any_ready { Status::Warning } else { Status::Error },
        ..Check::warning("cluster", detail, fix)
    };
    let reachability = nodes.iter().map(|(address, response)| match response {
        Ok(response) if response.is_ready => Check::ok("cluster", format!("{address} is ready")),
        Ok(_) => problem(
            format!("{address} is reachable but has no quorum"),
            "start a quorum of voters, and open the UDP ports between the nodes",
        ),
        Err(error) => problem(
            format!("{address} is unreachable: {error}"),
            "start the node, and check the address, the firewall and the CA certificate",
        ),
    });
    let offsets = nodes
        .iter()
        .filter_map(|(address, response)| Some((address, response.as_ref().ok()?.offset_ms?)));
    let largest = offsets.max_by_key(|(_, offset)| offset.abs());
    reachability
        .chain(largest.map(|(address, offset)| check_offset(address, offset)))
        .collect()
}

fn check_offset(address: &str, offset_ms: i64) -> Check {
    if offset_ms.unsigned_abs() <= TRUST_MS {
        return Check::ok(
            "clock-offset",
            format!("within {} s of the reachable nodes", TRUST_MS / 1_000),
        );
    }
    let direction = if offset_ms > 0 { "behind" } else { "ahead of" };
    let detail = format!(
        "this machine is about {} s {direction} {address}",
        offset_ms.unsigned_abs().div_ceil(1_000)
    );
    Check::warning("clock-offset", detail, "enable NTP on both machines")
}

#[cfg(test)]
mod tests {
    use super::super::tests::assert_check;
    use super::*;

    #[test]
    fn latency_and_rounding_are_not_skew() {
        for (sent, date, received, offset) in [
            (10_900, 10_000, 10_950, 0),
            (10_000, 19_000, 30_000, 0),
            (10_000, 70_000, 10_100, 59_900),
            (70_000, 10_000, 70_100, -59_000),
        ] {
            assert_eq!(offset_ms(sent, date, received), offset);
        }
    }

    #[test]
    fn a_failed_node_is_an_error_only_when_none_is_ready() {
        let up = |is_ready, offset| {
            (
                "a".to_owned(),
                Ok(Response {
                    is_ready,
                    offset_ms: Some(offset),
                }),
            )
        };
        let down = || ("b".to_owned(), Err("timeout".to_owned()));
        for (nodes, line, status, detail) in [
            ([up(true, 0), down()], 0, Status::Ok, "a is ready"),
            ([up(true, 0), down()], 1, Status::Warning, "b is unreachable"),
            ([up(false, 0), down()], 0, Status::Error, "no quorum"),
            ([down(), down()], 1, Status::Error, "timeout"),
            ([up(true, 2_000), down()], 2, Status::Ok, "within 2 s"),
            ([up(true, 5_000), down()], 2, Status::Warning, "5 s behind a"),
            ([up(true, 5_000), up(true, -9_000)], 2, Status::Warning, "9 s ahead"),
        ] {
            assert_check(&evaluate(&nodes)[line], status, detail);
        }
    }
}
