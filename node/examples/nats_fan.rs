//! Measures NATS JetStream fan-out for `benches/versus_nats.sh`, using a minimal NATS client.
//!
//! Creates a file-backed stream with three replicas and publishes at a steady rate, first without subscribers and then
//! with them. Each subscriber is a push consumer with its own connection to the same server. Prints one line of JSON
//! with the extra server CPU time per delivery and the latency from storage to delivery.
//!
//! `nats_fan ENDPOINT SERVER_PID[,SERVER_PID…] SUBSCRIBERS RATE SECONDS`

#![allow(clippy::unwrap_used, clippy::print_stderr)]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::task::JoinSet;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Matches the note size of `holdfast bench events`.
const MESSAGE_BYTES: usize = 256;
/// Interval between bursts of messages, as in `holdfast bench events`.
const BURST_MS: u64 = 20;
const TIMEOUT: Duration = Duration::from_secs(60);

const STREAM: &str = r#"{"name":"BENCH","subjects":["bench"],"retention":"limits","storage":"file","num_replicas":3,"max_consumers":-1,"max_msgs":-1,"max_bytes":-1,"max_age":0,"discard":"old"}"#;

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoint, pids, numbers @ ..] = &arguments[..] else {
        usage();
    };
    let numbers: Vec<u64> = numbers.iter().filter_map(|number| number.parse().ok()).collect();
    let [subscribers, rate, seconds] = numbers[..] else {
        usage()
    };
    let pids: Vec<u64> = pids.split(',').filter_map(|pid| pid.parse().ok()).collect();
    match measure(endpoint, &pids, subscribers, rate, seconds).await {
        Ok(line) => println!("{line}"),
        Err(error) => {
            eprintln!("nats_fan: {error}");
            std::process::exit(1);
        }
    }
}

fn usage() -> ! {
    eprintln!("usage: nats_fan ENDPOINT SERVER_PID[,SERVER_PID…] SUBSCRIBERS RATE SECONDS");
    std::process::exit(64)
}

async fn measure(endpoint: &str, pids: &[u64], subscribers: u64, rate: u64, seconds: u64) -> Result<String, Failure> {
    let mut writer = Connection::connect(endpoint).await?;
    writer.request("$JS.API.STREAM.CREATE.BENCH", STREAM).await?;
    let (_, baseline_us) = publish(&mut writer, pids, rate, seconds).await?;
    let (total_tx, total_rx) = watch::channel(None);
    let mut reading = JoinSet::new();
    for at in 0..subscribers {
        let mut connection = Connection::connect(endpoint).await?;
        let subject = format!("deliver.{at}");
        connection.send(&format!("SUB {subject} 7\r\n")).await?;
        let config = format!(
            r#"{{"stream_name":"BENCH","config":{{"deliver_subject":"{subject}","deliver_policy":"new","ack_policy":"none","replay_policy":"instant","num_replicas":1,"mem_storage":true}}}}"#
        );
        connection.request("$JS.API.CONSUMER.CREATE.BENCH", &config).await?;
        reading.spawn(read(connection, total_rx.clone()));
    }
    let (published, fan_out_us) = publish(&mut writer, pids, rate, seconds).await?;
    total_tx.send(Some(published))?;
    let (mut delivered, mut out_of_order, mut latencies) = (0, 0, Vec::new());
    while let Some(done) = reading.join_next().await {
        let stats = done??;
        delivered += stats.latencies_us.len() as u64;
        out_of_order += stats.out_of_order;
        latencies.extend(stats.latencies_us);
    }
    latencies.sort_unstable();
    let complete = out_of_order == 0 && delivered == published * subscribers;
    let per_delivery = |us: u64| us as f64 / delivered.max(1) as f64;
    let percentile_ms = |permille: usize| {
        let at = (latencies.len() * permille).div_ceil(1000).saturating_sub(1);
        latencies.get(at).copied().unwrap_or_default() as f64 / 1e3
    };
    Ok(format!(
        r#"{{"complete":{complete},"cpu_us_per_delivery":{:.2},"cluster_cpu_us_per_delivery":{:.2},"p50_ms":{:.2},"p99_ms":{:.2},"delivered":{delivered}}}"#,
        per_delivery(fan_out_us.saturating_sub(baseline_us)),
        per_delivery(fan_out_us),
        percentile_ms(500),
        percentile_ms(990)
    ))
}

/// Publishes `rate` messages per second and waits until all are stored. Returns their count and the servers' CPU time
/// in microseconds.
async fn publish(connection: &mut Connection, pids: &[u64], rate: u64, seconds: u64) -> Result<(u64, u64), Failure> {
    let before_us = cpu_us(pids);
    let text = "x".repeat(MESSAGE_BYTES);
    let message = format!("PUB bench {} {MESSAGE_BYTES}\r\n{text}\r\n", connection.inbox);
    let mut every = tokio::time::interval(Duration::from_millis(BURST_MS));
    let (mut sent, mut stored) = (0, 0);
    for burst in 1..=seconds * 1_000 / BURST_MS {
        every.tick().await;
        let due = rate * BURST_MS * burst / 1_000;
        let batch = message.repeat(usize::try_from(due - sent)?);
        connection.send(&batch).await?;
        sent = due;
        while let Ok(response) = tokio::time::timeout(Duration::from_millis(1), connection.message()).await {
            stored += u64::from(is_stored(&response?.text)?);
        }
    }
    while stored < sent {
        let response = tokio::time::timeout(TIMEOUT, connection.message()).await??;
        stored += u64::from(is_stored(&response.text)?);
    }
    Ok((sent, cpu_us(pids).saturating_sub(before_us)))
}

fn is_stored(response: &str) -> Result<bool, Failure> {
    if response.contains("\"error\"") {
        return Err(response.into());
    }
    Ok(response.contains("\"seq\""))
}

/// One subscriber's measurements.
#[derive(Default)]
struct DeliveryStats {
    latencies_us: Vec<u64>,
    /// Messages whose sequence number does not follow the previous one.
    out_of_order: u64,
}

async fn read(
    mut connection: Connection,
    mut total_rx: watch::Receiver<Option<u64>>,
) -> Result<DeliveryStats, Failure> {
    let (mut stats, mut last) = (DeliveryStats::default(), 0);
    loop {
        let total = *total_rx.borrow();
        if total.is_some_and(|total| stats.latencies_us.len() as u64 >= total) {
            return Ok(stats);
        }
        let message = tokio::select! {
            message = tokio::time::timeout(TIMEOUT, connection.message()) => message??,
            changed = total_rx.changed(), if total.is_none() => {
                changed?;
                continue;
            }
        };
        // $JS.ACK.<stream>.<consumer>.<deliveries>.<stream sequence>.<consumer sequence>.<stored, ns>.<pending>
        let parts: Vec<u64> = message.reply.split('.').filter_map(|part| part.parse().ok()).collect();
        let [.., sequence, _, stored_ns, _] = parts[..] else {
            return Err(format!("unexpected reply subject: {}", message.reply).into());
        };
        stats.out_of_order += u64::from(last != 0 && sequence != last + 1);
        last = sequence;
        let now_ns = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos();
        stats
            .latencies_us
            .push(u64::try_from(now_ns.saturating_sub(u128::from(stored_ns)) / 1_000)?);
    }
}

/// A connection to a NATS server.
struct Connection {
    reader: BufReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
    inbox: String,
    /// A partial line left by a cancelled read.
    line: Vec<u8>,
    /// Reply subject and payload length of the message being read into `text`.
    head: Option<(String, usize)>,
    text: Vec<u8>,
}

struct Message {
    reply: String,
    text: String,
}

impl Connection {
    async fn connect(endpoint: &str) -> Result<Self, Failure> {
        let stream = TcpStream::connect(endpoint).await?;
        stream.set_nodelay(true)?;
        let inbox = format!("_INBOX.{}", stream.local_addr()?.port());
        let (reader, writer) = stream.into_split();
        let mut connection = Self {
            reader: BufReader::with_capacity(256 << 10, reader),
            writer,
            inbox,
            line: Vec::new(),
            head: None,
            text: Vec::new(),
        };
        let inbox = connection.inbox.clone();
        connection
            .send(&format!(
                "CONNECT {{\"verbose\":false,\"pedantic\":false}}\r\nSUB {inbox} 1\r\n"
            ))
            .await?;
        Ok(connection)
    }

    async fn send(&mut self, text: &str) -> Result<(), Failure> {
        Ok(self.writer.write_all(text.as_bytes()).await?)
    }

    /// Sends a JetStream API request, retrying until the leaders are elected.
    async fn request(&mut self, subject: &str, body: &str) -> Result<(), Failure> {
        let frame = format!("PUB {subject} {} {}\r\n{body}\r\n", self.inbox, body.len());
        for _ in 0..60 {
            self.send(&frame).await?;
            let response = tokio::time::timeout(Duration::from_secs(5), self.message()).await;
            match response {
                Ok(response)
                    if !response
                        .as_ref()
                        .is_ok_and(|response| response.text.contains("\"error\"")) =>
                {
                    return response.map(drop);
                }
                Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(500)).await,
            }
        }
        Err(format!("no successful response to {subject}").into())
    }

    /// Reads the next message. Keeps partial input in `self`, because callers cancel it.
    async fn message(&mut self) -> Result<Message, Failure> {
        loop {
            if let Some((reply, length)) = &self.head {
                let length = *length + 2;
                while self.text.len() < length {
                    let missing = (length - self.text.len()) as u64;
                    if (&mut self.reader).take(missing).read_buf(&mut self.text).await? == 0 {
                        return Err("the server closed the connection".into());
                    }
                }
                let reply = reply.clone();
                let text = String::from_utf8_lossy(&self.text).into_owned();
                self.text.clear();
                self.head = None;
                return Ok(Message { reply, text });
            }
            // Unlike `read_line`, `read_until` keeps partial input when cancelled.
            if self.reader.read_until(b'\n', &mut self.line).await? == 0 {
                return Err("the server closed the connection".into());
            }
            let line = String::from_utf8(std::mem::take(&mut self.line))?;
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["MSG", _, _, reply, length] => self.head = Some((reply.to_owned(), length.parse()?)),
                ["MSG", _, _, length] => self.head = Some((String::new(), length.parse()?)),
                ["PING"] => self.send("PONG\r\n").await?,
                ["-ERR", ..] => return Err(line.into()),
                _ => {}
            }
        }
    }
}

/// Returns the processes' total user and system CPU time.
fn cpu_us(pids: &[u64]) -> u64 {
    let of = |pid: &u64| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let after_name = stat
            .rsplit_once(')')
            .map(|(_, rest)| rest.to_owned())
            .unwrap_or_default();
        // `utime` and `stime`, in ticks of 10 ms.
        let ticks = after_name.split_whitespace().skip(11).take(2);
        ticks.filter_map(|field| field.parse::<u64>().ok()).sum::<u64>() * 10_000
    };
    pids.iter().map(of).sum()
}
