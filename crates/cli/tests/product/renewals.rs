//! Rust clients whose tokens and certificates are renewed while they run.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use timberline_client::*;
use timberline_test_support::TEST_TIMEOUT;

use crate::access::{ClientIdentity, certificates, secured};
use crate::harness::{Broker, run_without_broker};

/// Tokens are issued 25 s after their expiry, so that the broker's leeway ends this soon.
const ACCEPTED_FOR: Duration = Duration::from_secs(35);

struct Issuer(EcdsaKeyPair);

impl Issuer {
    fn new(keys_file: &Path) -> Issuer {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref()).unwrap();
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
        let keys = json!({"keys": [{"kty": "EC", "crv": "P-256", "x": x, "y": y}]});
        std::fs::write(keys_file, keys.to_string()).unwrap();
        Issuer(pair)
    }

    fn token(&self) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let expiry = (now + ACCEPTED_FOR).as_secs() - 60;
        let claims = json!({"iss": "issuer", "aud": "timberline", "exp": expiry, "sub": "admin"});
        let parts = [json!({"alg": "ES256"}), claims];
        let text = parts
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = self.0.sign(&SystemRandom::new(), text.as_bytes()).unwrap();
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

async fn in_time<T>(call: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, call).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn streams_outlast_their_tokens_and_a_failing_provider() {
    let dir = tempfile::tempdir().unwrap();
    let certificates = certificates(dir.path());
    let keys = dir.path().join("keys.json");
    let issuer = Arc::new(Issuer::new(&keys));
    let mut environment = secured(&certificates, &[("GRPC", "required")]);
    for (key, value) in [
        ("KEYS_FILE", keys.to_str().unwrap()),
        ("ISSUER", "issuer"),
        ("AUDIENCE", "timberline"),
    ] {
        environment.push((format!("TIMBERLINE_ACCESS__TOKEN_{key}"), value.to_owned()));
    }
    let broker = Broker::start_in(environment, &[]);
    let admin = ClientIdentity {
        certificates: &certificates,
        user: Some(("admin", "")),
    };
    for line in [
        "topic create t --partitions 1",
        "queue create jobs --topic t --lock 2m --dead-letters dead",
    ] {
        admin
            .run(&broker, &Vec::from_iter(line.split(' ')), "")
            .ok();
    }
    let connect = async |login| {
        let tls = ClientTls::new(Some(Path::new(&certificates.file("ca.pem"))), None).unwrap();
        let options = ClientOptions::default().bootstrap([broker.grpc()]);
        Client::connect(options.tls(tls).login(login)).await
    };
    let provider = |is_down: &Arc<AtomicBool>| {
        let (issuer, is_down) = (Arc::clone(&issuer), Arc::clone(is_down));
        let failures = AtomicU32::new(0);
        Login::token_provider(move || {
            std::future::ready(match is_down.load(Ordering::Relaxed) {
                // The broker refuses a token with a truncated signature.
                true if failures.fetch_add(1, Ordering::Relaxed) % 4 != 3 => {
                    Ok(issuer.token().trim_end_matches(|c| c != '.').to_owned())
                }
                true => Err("the issuer is down"),
                false => Ok(issuer.token()),
            })
        })
    };
    let missing = connect(Login::token_file(dir.path().join("token")))
        .await
        .unwrap_err();
    std::assert_matches!(missing, Error::TokenUnavailable { .. });
    let is_down = Arc::default();
    let steady = connect(provider(&Arc::default())).await.unwrap();
    let interrupted = connect(provider(&is_down)).await.unwrap();
    let fixed = connect(Login::token(issuer.token())).await.unwrap();
    assert!(!format!("{steady:?} {fixed:?}").contains("eyJ"));

    let producer = steady.producer(ProducerOptions::default()).await.unwrap();
    let send = async || producer.send(ProducerRecord::value("t", "v")).await?.await;
    let worker = steady
        .queue_consumer(QueueOptions::new("jobs", "t"))
        .await
        .unwrap();
    send().await.unwrap();
    let held = in_time(worker.next()).await.unwrap();
    let join = async |client: &Client, group| {
        let options = GroupOptions::new(group).topics(["t"]);
        let mut member = client.group_consumer(options).await.unwrap();
        assert_eq!(in_time(member.recv()).await.unwrap().offset, 0);
        member.commit().await.unwrap();
        member
    };
    let mut member = join(&steady, "steady").await;
    let mut recovering = join(&interrupted, "interrupted").await;
    let mut control = join(&fixed, "fixed").await;
    let options = ConsumerOptions::default();
    let mut reader = fixed.consumer(options).await.unwrap();
    reader.assign("t", 0, Position::Earliest).await.unwrap();
    assert_eq!(in_time(reader.recv()).await.unwrap().offset, 0);
    let (outages, mut membership) = (member.outages(), member.membership());
    membership.mark_unchanged();

    is_down.store(true, Ordering::Relaxed);
    tokio::time::sleep(ACCEPTED_FOR + Duration::from_secs(1)).await;
    assert_eq!(send().await.unwrap().offset, 1);
    let expired = in_time(control.recv()).await.unwrap_err();
    assert_eq!(expired.reason(), Some(Reason::Unauthenticated));
    let expired = in_time(reader.recv()).await.unwrap_err();
    assert_eq!(expired.reason(), Some(Reason::Unauthenticated));
    assert_eq!(in_time(member.recv()).await.unwrap().offset, 1);
    member.commit().await.unwrap();
    assert!(!outages.has_changed().unwrap() && !membership.has_changed().unwrap());
    held.accept().await.unwrap();
    let next = in_time(worker.next()).await.unwrap();
    assert_eq!((next.offset, next.delivery_count), (1, 1));

    is_down.store(false, Ordering::Relaxed);
    assert_eq!(in_time(recovering.recv()).await.unwrap().offset, 1);
    recovering.close().await.unwrap();
}

#[tokio::test]
async fn new_connections_use_the_last_valid_certificate_files() {
    let dir = tempfile::tempdir().unwrap();
    let certificates = certificates(dir.path());
    let ours = certificates.file("");
    run_without_broker([
        "generate",
        "certificates",
        "--client",
        "app",
        "--output",
        &ours,
    ])
    .ok();
    let broker = Broker::start_in(secured(&certificates, &[("GRPC", "required")]), &[]);
    let [ca, chain, key] = ["ca.pem", "app.pem", "app.key"].map(|name| certificates.file(name));
    let tls = ClientTls::new(Some(ca.as_ref()), Some((chain.as_ref(), key.as_ref()))).unwrap();
    let create = async |topic: &str| {
        let options = ClientOptions::default().bootstrap([broker.grpc()]);
        let admin = Client::connect(options.tls(tls.clone())).await?.admin();
        admin.create_topic(NewTopic::new(topic, 1)).await.map(drop)
    };
    let is_denied =
        async || create("t").await.unwrap_err().reason() == Some(Reason::PermissionDenied);
    assert!(is_denied().await);
    std::fs::copy(certificates.file("admin.pem"), &chain).unwrap();
    assert!(is_denied().await, "the key does not match yet");
    std::fs::copy(certificates.file("admin.key"), &key).unwrap();
    create("t").await.unwrap();
    std::fs::remove_file(&ca).unwrap();
    create("u").await.unwrap();
}
