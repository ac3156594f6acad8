//! Certificate selection by client, and reloading.

#![allow(clippy::unwrap_used)]

use holdfast_base::env::{Clock, OsClock};
use holdfast_base::identity::ca::{ClusterCa, NodeKey, fingerprint};
use holdfast_proto::id::ClusterId;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

use super::*;
use crate::tls::{https_client, https_server, joining_client, provider};

const CLUSTER: ClusterId = ClusterId([3; 16]);

/// Writes `NAME.crt` and `NAME.key` for `*.example.test`.
fn write_pair(directory: &Path, name: &str) -> (PathBuf, PathBuf, CertificateDer<'static>) {
    let made = rcgen::generate_simple_self_signed(["*.example.test".to_owned()]).unwrap();
    let [certificate, key] = ["crt", "key"].map(|ending| directory.join(format!("{name}.{ending}")));
    fs::write(&certificate, made.cert.pem()).unwrap();
    fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    (certificate, key, made.cert.der().clone())
}

/// A client that checks names, as browsers and curl do.
fn trusting(root: &CertificateDer<'static>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(root.clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    builder.unwrap().with_root_certificates(roots).with_no_client_auth()
}

fn connects(server: &ServerConfig, client: &ClientConfig, host: &'static str) -> bool {
    let mut server = ServerConnection::new(Arc::new(server.clone())).unwrap();
    let mut client = ClientConnection::new(Arc::new(client.clone()), host.try_into().unwrap()).unwrap();
    // The server may ask for another key share, and then chooses its certificate from the second hello.
    (0..2).any(|_| {
        let (mut hello, mut reply) = (Vec::new(), Vec::new());
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut &hello[..]).unwrap();
        server.process_new_packets().unwrap();
        server.write_tls(&mut reply).unwrap();
        client.read_tls(&mut &reply[..]).unwrap();
        client.process_new_packets().is_ok() && !client.is_handshaking()
    })
}

#[test]
fn clients_of_the_cluster_ca_keep_working_under_a_wildcard_certificate() {
    let (directory, now_ms) = (tempfile::tempdir().unwrap(), OsClock.wall_ms());
    let (issuer, node_key) = (
        ClusterCa::generate(CLUSTER, now_ms).unwrap(),
        NodeKey::generate().unwrap(),
    );
    let issued = issuer.issue(&node_key.spki(), CLUSTER, &["gpu1.example.test".to_owned()], now_ms);
    let ca = issuer.certificate();
    let identity = Identity::assemble(&node_key, issued.unwrap(), ca.clone()).unwrap();
    let (certificate, key, public) = write_pair(directory.path(), "a");
    let mut server = https_server(&identity).unwrap();
    server.cert_resolver = CustomCertificate::load(&certificate, &key).unwrap().beside(&identity);

    assert!(connects(&server, &trusting(&public), "console.example.test"));
    for host in ["gpu1.example.test", "localhost", "127.0.0.1"] {
        assert!(connects(&server, &trusting(ca), host), "{host}");
    }
    let joining = joining_client(fingerprint(ca).unwrap()).unwrap();
    for client in [https_client(ca, CLUSTER).unwrap(), joining] {
        for host in ["console.example.test", "gpu1.example.test", "other.test", "127.0.0.1"] {
            assert!(connects(&server, &client, host), "{host}");
        }
    }
}

#[test]
fn an_invalid_pair_is_reported_and_not_loaded() {
    let directory = tempfile::tempdir().unwrap();
    let (certificate, key, first) = write_pair(directory.path(), "a");
    let (next_certificate, next_key, second) = write_pair(directory.path(), "b");
    let error = |certificate: &Path, key: &Path| CustomCertificate::load(certificate, key).unwrap_err();
    assert!(matches!(error(&certificate, &next_key), LoadError::Mismatch { .. }));
    assert!(matches!(error(&key, &key), LoadError::Certificate(_)));
    assert!(matches!(error(&certificate, &certificate), LoadError::Key(_)));
    assert!(matches!(
        error(&certificate, &directory.path().join("c")),
        LoadError::Read(..)
    ));

    let custom = CustomCertificate::load(&certificate, &key).unwrap();
    fs::rename(next_certificate, &certificate).unwrap();
    assert!(custom.reload().is_err());
    assert_eq!(custom.current().cert, [first]);
    // One file with both, as saved on Windows.
    let both = fs::read_to_string(next_key).unwrap() + &fs::read_to_string(&certificate).unwrap();
    fs::write(&key, format!("\u{feff}{}", both.replace('\n', "\r\n"))).unwrap();
    custom.reload().unwrap();
    assert_eq!(custom.current().cert, [second]);
    CustomCertificate::load(&key, &key).unwrap();
}
