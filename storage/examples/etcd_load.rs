//! Write load generator for etcd, the baseline in `benches/versus_etcd.sh`.
//!
//! Usage: `etcd_load HOST:PORT[,HOST:PORT…] CLIENTS SECONDS [json]`
//!
//! Each client sends 256-byte puts in a closed loop. Measurement starts after a one-second warm-up, and the result is
//! one JSON line. gRPC is hand-coded, over eight persistent HTTP/2 connections to the leader, because a heavier client
//! would take CPU from the colocated servers. `json` uses etcd's JSON gateway instead, which supports only HTTP/1.1,
//! with one connection per client.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Number of persistent connections, following etcd's benchmarking advice.
const CONNECTIONS: usize = 8;
const VALUE_BYTES: usize = 256;
/// Size of the key space that clients cycle through.
const KEYS: u64 = 100_000;
/// Size of the gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
const WARM_UP: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let json = arguments.last().is_some_and(|last| last == "json");
    let [endpoints, clients, seconds] = &arguments[..arguments.len() - usize::from(json)] else {
        eprintln!("usage: etcd_load ENDPOINT[,ENDPOINT…] CLIENTS SECONDS [json]");
        std::process::exit(64);
    };
    let (Ok(clients), Ok(seconds)) = (clients.parse(), seconds.parse()) else {
        eprintln!("etcd_load: CLIENTS and SECONDS must be integers");
        std::process::exit(64);
    };
    if let Err(error) = load(endpoints, clients, seconds, json).await {
        eprintln!("etcd_load: {error}");
        std::process::exit(1);
    }
}

async fn load(endpoints: &str, clients: u64, seconds: u64, json: bool) -> Result<(), Failure> {
    let leader = find_leader(endpoints).await?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(connect(&leader).await?);
    }
    let mut gateways = Vec::new();
    for _ in (0..clients).filter(|_| json) {
        gateways.push(Gateway::connect(&leader).await?);
    }
    let begins = Instant::now() + WARM_UP;
    let ends = begins + Duration::from_secs(seconds);
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let writer = match gateways.pop() {
            Some(gateway) => Writer::Json(gateway),
            None => Writer::Grpc(connections[client as usize % CONNECTIONS].clone()),
        };
        tasks.spawn(write_until(writer, client, begins, ends));
    }
    let (mut latencies, mut writes, mut failures) = (Vec::new(), 0, 0);
    while let Some(done) = tasks.join_next().await {
        let (client_latencies, client_writes, client_failures) = done?;
        latencies.extend(client_latencies);
        writes += client_writes;
        failures += client_failures;
    }
    latencies.sort_unstable();
    let percentile = |permille: usize| {
        let at = (latencies.len() * permille).div_ceil(1000).saturating_sub(1);
        latencies.get(at).copied().unwrap_or(0_u64) as f64 / 1000.0
    };
    println!(
        "{{\"writes_per_s\":{},\"p50_ms\":{},\"p99_ms\":{},\"clients\":{clients},\"writes\":{writes},\"failures\":{failures},\"client_cpu_us\":{}}}",
        latencies.len() as u64 / seconds,
        percentile(500),
        percentile(990),
        cpu_us(),
    );
    Ok(())
}

/// Microseconds of CPU time that this process has used.
fn cpu_us() -> u64 {
    let usage = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    usage.tv_sec as u64 * 1_000_000 + usage.tv_nsec as u64 / 1_000
}

/// A client's connection to the leader.
enum Writer {
    Grpc(SendRequest<Bytes>),
    Json(Gateway),
}

impl Writer {
    async fn write(&mut self, key: u64) -> Result<(), Failure> {
        match self {
            Self::Grpc(connection) => call(connection, "/etcdserverpb.KV/Put", put_request(key))
                .await
                .map(drop),
            Self::Json(gateway) => gateway.put(key).await,
        }
    }
}

/// A connection to the JSON gateway.
struct Gateway {
    stream: TcpStream,
    response: Vec<u8>,
}

impl Gateway {
    async fn connect(endpoint: &str) -> Result<Self, Failure> {
        let stream = TcpStream::connect(endpoint).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            response: Vec::new(),
        })
    }

    async fn put(&mut self, key: u64) -> Result<(), Failure> {
        // The key is already valid base64. `eHh4` decodes to `xxx`.
        let value = "eHh4".repeat(VALUE_BYTES / 3) + "eA==";
        let body = format!(r#"{{"key":"benchkey{key:08}","value":"{value}"}}"#);
        let head = "POST /v3/kv/put HTTP/1.1\r\nhost: etcd\r\ncontent-type: application/json\r\ncontent-length:";
        let request = format!("{head} {}\r\n\r\n{body}", body.len());
        self.stream.write_all(request.as_bytes()).await?;
        self.response.clear();
        loop {
            if self.stream.read_buf(&mut self.response).await? == 0 {
                return Err("etcd has closed the connection".into());
            }
            let text = std::str::from_utf8(&self.response)?;
            let Some((head, body)) = text.split_once("\r\n\r\n") else {
                continue;
            };
            let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
            let length: usize = length.ok_or("response has no Content-Length")?.parse()?;
            if body.len() >= length {
                return match head.starts_with("HTTP/1.1 200") {
                    true => Ok(()),
                    false => Err(body.into()),
                };
            }
        }
    }
}

/// Writes until `ends`. Returns the latencies in microseconds since `begins`, and the counts of writes and failures.
async fn write_until(mut writer: Writer, client: u64, begins: Instant, ends: Instant) -> (Vec<u64>, u64, u64) {
    let (mut latencies, mut writes, mut failures) = (Vec::new(), 0, 0);
    let mut key = client;
    loop {
        let sent_at = Instant::now();
        if sent_at >= ends {
            return (latencies, writes, failures);
        }
        // The stride is coprime with `KEYS`, so it visits every key.
        key = (key + 997) % KEYS;
        match writer.write(key).await {
            Ok(()) => {
                writes += 1;
                let acked_at = Instant::now();
                if sent_at >= begins && acked_at < ends {
                    latencies.push(acked_at.duration_since(sent_at).as_micros() as u64);
                }
            }
            Err(error) => {
                failures += 1;
                if failures == 1 {
                    eprintln!("etcd_load: {error}");
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

/// Returns the leader's endpoint.
async fn find_leader(endpoints: &str) -> Result<String, Failure> {
    for endpoint in endpoints.split(',') {
        let connection = connect(endpoint).await?;
        let status = call(&connection, "/etcdserverpb.Maintenance/Status", BytesMut::new()).await?;
        // StatusResponse: field 1.2 is `header.member_id`, and field 4 is `leader`.
        let header = field(&status, 1).map(|header| header.bytes).unwrap_or_default();
        let (member, leader) = (field(&header, 2), field(&status, 4));
        if member
            .zip(leader)
            .is_some_and(|(member, leader)| member.number == leader.number)
        {
            return Ok(endpoint.to_owned());
        }
    }
    Err("none of the endpoints is the leader".into())
}

async fn connect(endpoint: &str) -> Result<SendRequest<Bytes>, Failure> {
    let stream = TcpStream::connect(endpoint).await?;
    stream.set_nodelay(true)?;
    let (connection, driver) = h2::client::Builder::new()
        .max_concurrent_reset_streams(0)
        .handshake(stream)
        .await?;
    tokio::spawn(driver);
    Ok(connection)
}

/// One unary call; fails unless the status is 0.
async fn call(connection: &SendRequest<Bytes>, path: &'static str, message: BytesMut) -> Result<Bytes, Failure> {
    let request = Request::post(format!("http://etcd{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let mut ready = connection.clone().ready().await?;
    let (response, mut send) = ready.send_request(request, false)?;
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(&message);
    send.send_data(frame.freeze(), true)?;
    let response = response.await?;
    let header_status = response.headers().get("grpc-status").cloned();
    let mut body = response.into_body();
    let mut payload = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        payload.extend_from_slice(&chunk);
    }
    let (trailers, length) = (body.trailers().await?, payload.len());
    let status = header_status.or_else(|| trailers.and_then(|trailers| trailers.get("grpc-status").cloned()));
    match status {
        Some(status) if status == "0" => Ok(payload.freeze().slice(PREFIX_BYTES.min(length)..)),
        other => Err(format!("etcd returned gRPC status {other:?}").into()),
    }
}

/// Encodes a `PutRequest`: field 1 (tag `0x0a`) is the key, and field 2 (tag `0x12`) is the value.
fn put_request(key: u64) -> BytesMut {
    let key = format!("bench/{key:08}");
    let mut message = BytesMut::with_capacity(key.len() + VALUE_BYTES + 8);
    message.put_u8(0x0a);
    put_varint(&mut message, key.len() as u64);
    message.put_slice(key.as_bytes());
    message.put_u8(0x12);
    put_varint(&mut message, VALUE_BYTES as u64);
    message.put_bytes(b'x', VALUE_BYTES);
    message
}

fn put_varint(out: &mut BytesMut, mut value: u64) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// A protobuf field's value: a varint or length-delimited bytes.
#[derive(Default)]
struct Field {
    number: u64,
    bytes: Bytes,
}

/// Returns the first field numbered `wanted`. Supports only the varint and length-delimited wire types.
fn field(message: &Bytes, wanted: u64) -> Option<Field> {
    let mut at = 0;
    while at < message.len() {
        let tag = varint(message, &mut at)?;
        let mut found = Field {
            number: varint(message, &mut at)?,
            ..Field::default()
        };
        match tag & 7 {
            0 => {}
            2 => {
                let end = at
                    .checked_add(found.number as usize)
                    .filter(|end| *end <= message.len())?;
                found.bytes = message.slice(at..end);
                at = end;
            }
            _ => return None,
        }
        if tag >> 3 == wanted {
            return Some(found);
        }
    }
    None
}

fn varint(message: &[u8], at: &mut usize) -> Option<u64> {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = *message.get(*at)?;
        *at += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
        shift += 7;
        if shift > 63 {
            return None;
        }
    }
}
