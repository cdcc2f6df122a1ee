//! A server with a key lets in only the keys of its cluster, and each refusal names its cause.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use pohmelfs_base::types::{KeyInfo, KeyRole, KeySerial, Timestamp};
use pohmelfs_transport::net::{Authority, HandshakeLimit, Key, Proof};
use pohmelfs_transport::runtime::wall_clock;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;

const DAY: i64 = 86_400;

fn server() -> KeyInfo {
    KeyInfo::new(KeySerial(1), "host", KeyRole::Server)
}

fn client() -> KeyInfo {
    KeyInfo { path: Some("/photos".into()), ..KeyInfo::new(KeySerial(2), "laptop", KeyRole::Client) }
}

fn in_secs(secs: i64) -> Timestamp {
    Timestamp::from_parts(wall_clock().secs() + secs, 0)
}

async fn serve_with(key: Key) -> Setup {
    serve_at(any(), Limits { key: Some(key), ..Limits::default() }).await
}

async fn cluster() -> (Authority, Setup) {
    let authority = Authority::new().unwrap();
    let setup = serve_with(authority.key(&server()).unwrap()).await;
    (authority, setup)
}

fn channel_to(address: NodeAddress, key: impl Into<Option<Key>>) -> Channel {
    let options = ChannelOptions {
        key: key.into(),
        connect_timeout: LONG,
        silence_timeout: LONG,
        ..Default::default()
    };
    Channel::new(address, Hello::new(Role::Client, "test"), Class::Bulk, options)
}

/// What the server knows of the caller, or why one side refuses the connection.
async fn outcome(channel: &Channel) -> String {
    match echo(channel, PROOF, "").await {
        Ok(reply) => String::from_utf8(reply.meta.to_vec()).unwrap(),
        Err(error) => error.to_string(),
    }
}

async fn expect(setup: &Setup, key: impl Into<Option<Key>>, words: &str) {
    let said = outcome(&channel_to(setup.address(), key)).await;
    assert!(said.contains(words), "{words:?} is not in {said:?}");
}

async fn expect_soon(channel: &Channel, words: &str) {
    let wait = async {
        while !outcome(channel).await.contains(words) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(timeout(LONG, wait).await.is_ok(), "{words:?} is not in {:?}", outcome(channel).await);
}

fn write(path: &Path, text: &str, mode: u32) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn payloads_of_every_size_arrive_whole_and_the_network_sees_none_of_them() {
    let (authority, setup) = cluster().await;
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = NodeAddress(relay.local_addr().unwrap().to_string());
    let to = setup.server.local_addr();
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let record = seen.clone();
    let _relay = spawn("relay", async move {
        let (mut from_caller, mut to_caller) = relay.accept().await.unwrap().0.into_split();
        let (mut from_server, mut to_server) = TcpStream::connect(to).await.unwrap().into_split();
        let _back = spawn("back", async move { tokio::io::copy(&mut from_server, &mut to_caller).await });
        // The buffer has an odd length, so that the relay splits TLS records at many different offsets.
        let mut part = vec![0; 5003];
        while let Ok(len @ 1..) = from_caller.read(&mut part).await {
            record.lock().extend_from_slice(&part[..len]);
            to_server.write_all(&part[..len]).await.unwrap();
        }
    });
    let channel = channel_to(address, authority.key(&client()).unwrap());
    assert_eq!(outcome(&channel).await, format!("{:?}", Proof::Key(Arc::new(client()))));
    let bytes = Bytes::from(b"plain words".repeat(400_000));
    let lens = [0, 1, 16_383, 16_384, 16_385, 262_143, 262_144, 4 << 20, 4 << 20, 77, 4 << 20];
    let calls = lens.map(|len| channel.call(ECHO, Vec::new(), bytes.slice(..len), LONG));
    for (reply, len) in futures::future::join_all(calls).await.into_iter().zip(lens) {
        assert!(reply.unwrap().payload == bytes[..len], "{len} bytes");
    }
    assert!(!seen.lock()[..1 << 20].windows(11).any(|window| window == b"plain words"));
}

#[tokio::test]
async fn a_caller_with_a_bad_key_is_told_the_cause() {
    let (authority, setup) = cluster().await;
    let key = |info| authority.key(&info).unwrap();
    expect(&setup, None, "this cluster needs a key").await;
    expect(&setup, key(KeyInfo { expires: in_secs(-DAY), ..client() }), "which has expired").await;
    expect(&setup, key(KeyInfo { begins: in_secs(DAY), ..client() }), "compare the clocks").await;
    expect(&setup, Authority::new().unwrap().key(&client()).unwrap(), "another authority").await;
    // This foreign key trusts the server's authority, so the refusal comes from the server.
    let foreign = Authority::new().unwrap().issue(&client(), &[]).unwrap() + &authority.certificates();
    expect(&setup, Key::from_text(foreign).unwrap(), "which is from another authority").await;
    expect(&setup, key(client()), "laptop").await;
}

#[tokio::test]
async fn a_server_with_a_bad_key_is_not_believed() {
    let authority = Authority::new().unwrap();
    let key = |info| authority.key(&info).unwrap();
    for (info, words) in [
        (client(), "its key is not a server's key"),
        (KeyInfo { role: KeyRole::Admin, ..server() }, "its key is not a server's key"),
        (KeyInfo { expires: in_secs(-DAY), ..server() }, "its key has expired"),
        (KeyInfo { begins: in_secs(DAY), ..server() }, "its key is not valid yet"),
    ] {
        expect(&serve_with(key(info)).await, key(client()), words).await;
    }
    expect(&serve().await, key(client()), "the server has no key").await;
    let informed = key(client());
    informed.set_revoked(BTreeSet::from([server().serial]));
    expect(&serve_with(key(server())).await, informed, "its key was revoked").await;
}

/// True if the server welcomes a TLS client with these certificates and this private key, both in PEM.
async fn is_welcome(setup: &Setup, authority: &Authority, shown: Option<(&str, &str)>) -> bool {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.certificates().as_bytes()).unwrap()).unwrap();
    #[allow(deprecated, reason = "it finds ring, the only provider here")]
    let config = rustls::ClientConfig::builder().with_root_certificates(roots);
    let config = match shown {
        None => config.with_no_client_auth(),
        Some((chain, private)) => {
            let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect();
            let private = PrivateKeyDer::from_pem_slice(private.as_bytes()).unwrap();
            let signer = rustls::crypto::ring::sign::any_supported_type(&private).unwrap();
            config
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, signer))))
        }
    };
    let stream = TcpStream::connect(setup.server.local_addr()).await.unwrap();
    let name = "server.pohmelfs.invalid".try_into().unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let verdict = async { connector.connect(name, stream).await?.read_u8().await };
    timeout(LONG, verdict).await.unwrap().is_ok_and(|verdict| verdict == 0)
}

#[tokio::test]
async fn forged_malformed_or_missing_certificates_are_refused() {
    let (authority, setup) = cluster().await;
    let good = authority.issue(&client(), &[]).unwrap();
    let other = authority.issue(&client(), &[]).unwrap();
    assert!(is_welcome(&setup, &authority, Some((&good, &good))).await);
    assert!(!is_welcome(&setup, &authority, Some((&good, &other))).await, "swapped");
    assert!(!is_welcome(&setup, &authority, None).await, "none");

    let issuer = |text: &str| {
        let pair = rcgen::KeyPair::from_pem(&text[text.rfind("-----BEGIN").unwrap()..]).unwrap();
        rcgen::Issuer::from_ca_cert_pem(text, pair).unwrap()
    };
    let saying = |info: KeyInfo| {
        let hex: String = codec::encode(&info).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        let mut params = rcgen::CertificateParams::default();
        params.subject_alt_names.push(rcgen::SanType::URI(format!("pohmelfs:1:{hex}").try_into().unwrap()));
        params
    };
    let pair = rcgen::KeyPair::generate().unwrap();
    let signer = issuer(&authority.to_text());
    let signed = |params: rcgen::CertificateParams| params.signed_by(&pair, &signer).unwrap().pem();
    for (what, chain) in [
        ("good", signed(saying(client()))),
        ("self-signed", saying(client()).self_signed(&pair).unwrap().pem()),
        ("signed by a client", saying(server()).signed_by(&pair, &issuer(&good)).unwrap().pem() + &good),
        ("says nothing", signed(rcgen::CertificateParams::default())),
        ("long name", signed(saying(KeyInfo { name: "n".repeat(300), ..client() }))),
        ("huge name", signed(saying(KeyInfo { name: "n".repeat(25_000), ..client() }))),
        ("odd path", signed(saying(KeyInfo { path: Some("/a/..".into()), ..client() }))),
    ] {
        let is_in = is_welcome(&setup, &authority, Some((&chain, &pair.serialize_pem()))).await;
        assert_eq!(is_in, what == "good", "{what}");
    }
}

#[tokio::test]
async fn a_key_that_expires_or_is_revoked_loses_its_connections() {
    let (authority, setup) = cluster().await;
    let brief = KeyInfo { serial: KeySerial(3), expires: in_secs(3), ..client() };
    let brief = channel_to(setup.address(), authority.key(&brief).unwrap());
    let revoked = channel_to(setup.address(), authority.key(&client()).unwrap());
    expect_soon(&brief, "laptop").await;
    expect_soon(&revoked, "laptop").await;
    setup.server.key().unwrap().set_revoked(BTreeSet::from([client().serial]));
    expect_soon(&revoked, "which was revoked").await;
    expect_soon(&brief, "which has expired").await;
}

#[tokio::test]
async fn allow_keyless_admits_peers_without_a_key_but_no_bad_key() {
    let authority = Authority::new().unwrap();
    let both = authority.key(&server()).unwrap().allowing_keyless(true);
    let setup = serve_with(both.clone()).await;
    expect(&setup, None, "Keyless").await;
    expect(&setup, both.clone(), "host").await;
    expect(&serve().await, both, "Keyless").await;
    let foreign = Authority::new().unwrap().key(&server()).unwrap().allowing_keyless(true);
    expect(&setup, foreign, "another authority").await;
}

#[tokio::test]
async fn a_bound_key_stays_bound_over_a_unix_socket() {
    let authority = Authority::new().unwrap();
    let key = Some(authority.key(&server()).unwrap());
    let setup = serve_at(any(), Limits { key, unix_socket: true, ..Limits::default() }).await;
    expect(&setup, authority.key(&client()).unwrap(), "/photos").await;
    expect(&setup, None, if rustix::process::geteuid().is_root() { "LocalRoot" } else { "needs a key" })
        .await;
}

#[tokio::test]
async fn a_server_reloads_its_key_file_and_trusts_the_old_authority_until_the_file_drops_it() {
    let dir = tempfile::tempdir().unwrap();
    let old = Authority::new().unwrap();
    let file = dir.path().join("host.key");
    write(&file, &old.issue(&server(), &[]).unwrap(), 0o600);
    let setup = serve_with(Key::load(&file).unwrap()).await;
    let new = Authority::from_text(old.successor().unwrap().to_text().as_bytes()).unwrap();
    let of_old = old.key(&client()).unwrap();
    let of_both = new.key(&client()).unwrap();
    write(&file, "half a file", 0o600);
    expect(&setup, of_both.clone(), "laptop").await;

    let open = channel_to(setup.address(), of_old.clone());
    expect_soon(&open, "laptop").await;
    write(&file, &new.issue(&server(), &[]).unwrap(), 0o600);
    until(|| setup.server.key().unwrap().has_two_authorities()).await;
    let new = new.without_former();
    expect(&setup, of_old, "laptop").await;
    expect(&setup, new.key(&client()).unwrap(), "laptop").await;

    write(&file, &new.issue(&server(), &[]).unwrap(), 0o600);
    expect_soon(&open, "another authority").await;
    expect(&setup, of_both, "laptop").await;
}

#[test]
fn a_bad_key_file_is_refused_and_no_message_shows_the_private_key() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new().unwrap();
    let file = dir.path().join("a.key");
    let good = authority.issue(&server(), &[]).unwrap();
    let other = authority.issue(&client(), &[]).unwrap();
    let private = |text: &str| text.rfind("-----BEGIN").unwrap();
    let secret = good[private(&good)..].lines().nth(2).unwrap();
    for (text, mode, words) in [
        (format!("\u{feff}{}", good.replace('\n', "\r\n")), 0o400, "Ok(Some(Key"),
        (format!("\u{feff}{}", good.split_once('\n').unwrap().1.trim_end()), 0o600, "Ok(Some(Key"),
        (good.clone(), 0o440, "Ok(Some(Key"),
        (good.clone(), 0o660, "chmod 600"),
        (good.clone(), 0o444, "chmod 600"),
        (good[..good.len() - 40].to_owned(), 0o600, "not a whole key"),
        (good.replace('\n', " "), 0o600, "not a whole key"),
        (String::new(), 0o600, "not a whole key"),
        (good.repeat(100), 0o600, "not a file that"),
        (format!("{}{}", &other[..private(&other)], &good[private(&good)..]), 0o600, "does not belong"),
        (other.clone(), 0o600, "not a server's key"),
        (authority.to_text(), 0o600, "not a key of a server or client"),
        (authority.issue(&KeyInfo { expires: in_secs(-9), ..server() }, &[]).unwrap(), 0o600, "has expired"),
    ] {
        write(&file, &text, mode);
        let said = format!("{:?}", Key::of_server(&file, false));
        assert!(said.contains(words) && said.contains("a.key") && !said.contains(secret), "{words}: {said}");
        std::fs::remove_file(&file).unwrap();
    }
    assert!(!Key::load(&good).unwrap_err().to_string().contains(secret), "contents in place of a name");
}

#[tokio::test]
async fn thousands_of_half_handshakes_keep_nobody_out() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let authority = Authority::new().unwrap();
    let key = Some(authority.key(&server()).unwrap());
    let setup =
        serve_at(any(), Limits { key, connections_max: 8, stall_timeout: 10 * LONG, ..Limits::default() })
            .await;
    let mut halves = Vec::new();
    for _ in 0..2500 {
        let mut half = TcpStream::connect(setup.server.local_addr()).await.unwrap();
        half.write_all(&[22, 3, 1, 2, 0, 1]).await.unwrap();
        halves.push(half);
    }
    expect(&setup, authority.key(&client()).unwrap(), "laptop").await;
    for half in &mut halves[..2500 - 1024] {
        assert!(timeout(LONG, half.read_u8()).await.expect("the oldest are closed").is_err());
    }
}

#[test]
fn a_flood_displaces_only_connections_of_its_own_address() {
    use futures::FutureExt;
    let handshakes = HandshakeLimit::new(4);
    let early = handshakes.enter([127, 0, 0, 2].into());
    let flood: Vec<_> = (0..9).map(|_| handshakes.enter([127, 0, 0, 3].into())).collect();
    assert_eq!(early.displaced().now_or_never(), None);
    assert_eq!(flood.into_iter().filter_map(|slot| slot.displaced().now_or_never()).count(), 6);
}

/// The encoding of `KeyInfo` must never change, because existing key files contain it.
#[test]
fn the_encoding_of_key_info_never_changes() {
    let users = pohmelfs_base::types::KeyUsers::Only { uid: 7, gid: 8 };
    let info = KeyInfo { read_only: true, users, begins: Timestamp(3), expires: Timestamp(5), ..client() };
    assert_eq!(codec::encode(&info).unwrap(), b"\x02\x06laptop\x02\x01\x07/photos\x01\x02\x07\x08\x06\x0a");
    assert_eq!(codec::encode(&server()).unwrap()[..10], *b"\x01\x04host\0\0\0\0");
}
