//! The console API: responses, rejected requests and stalled clients.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::e2e::support::*;

/// Sends a request and returns the status, lowercased headers and body.
pub(crate) async fn request(
    address: SocketAddr,
    head: &str,
    headers: &[&str],
    body: &str,
) -> (u16, String, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut text = format!(
        "{head} HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n",
        body.len()
    );
    if !headers
        .iter()
        .any(|entry| entry.to_lowercase().starts_with("host:"))
    {
        text += &format!("Host: {address}\r\n");
    }
    for header in headers {
        text += &format!("{header}\r\n");
    }
    text += &format!("\r\n{body}");
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_lowercase(), body.to_owned())
}

async fn get(broker: &TestBroker, path: &str) -> (u16, String) {
    let (status, _, body) =
        request(broker.broker().http_addr(), &format!("GET {path}"), &[], "").await;
    (status, body)
}

const WRITE: [&str; 2] = [
    "Content-Type: application/json",
    "X-Timberline-Console: write",
];

#[tokio::test]
async fn every_response_has_security_headers() {
    let broker = TestBroker::start().await;
    for path in [
        "/console/",
        "/console/assets/app.js",
        "/console/api/racks",
        "/console/api/nothing",
        "/console/assets/none",
    ] {
        let (_, head, _) =
            request(broker.broker().http_addr(), &format!("GET {path}"), &[], "").await;
        for part in [
            "default-src 'none'",
            "script-src 'self'",
            "frame-ancestors 'none'",
            "require-trusted-types-for 'script'",
            "x-content-type-options: nosniff",
            "referrer-policy: no-referrer",
            "cross-origin-resource-policy: same-origin",
        ] {
            assert!(head.contains(part), "{path}: {part} in {head}");
        }
        assert!(!head.contains("unsafe-"), "{path}");
    }
    let (status, page) = get(&broker, "/console/").await;
    assert_eq!(status, 200);
    // Scripts and styles are files; nothing names another host.
    assert!(
        !page.contains("<style") && !page.contains("<script>") && !page.contains("http://"),
        "{page}"
    );
    let (status, head, _) = request(broker.broker().http_addr(), "GET /console", &[], "").await;
    assert!(status == 307 && head.contains("location: /console/"));
}

#[tokio::test]
async fn missing_resources_get_404_and_invalid_requests_get_400() {
    let broker = TestBroker::start().await;
    broker.topic("t", 2, &[]).await;
    for path in [
        "/console/api/nothing",
        "/console/api/topics/none",
        "/console/api/topics/none/records",
        "/console/api/groups/none",
        "/console/api/brokers/9",
        "/console/api/live/nothing",
        "/console/none",
        "/console/api/topics/t/records?partition=2",
    ] {
        let (status, body) = get(&broker, path).await;
        assert_eq!(status, 404, "{path}: {body}");
    }
    for (path, word) in [
        ("/console/api/racks?x=1", "unknown parameter `x`"),
        (
            "/console/api/topics?internal=maybe",
            "`internal` must be true or false",
        ),
        ("/console/api/topics/t?from=-1", "`from` must be"),
        (
            "/console/api/brokers/one",
            "`broker` must be a whole number",
        ),
        ("/console/api/topics/%ff", "percent-encoded"),
        (
            "/console/api/topics/t/records?offset=x&partition=0",
            "`offset` must be a whole number",
        ),
        (
            "/console/api/topics/t/records?offset=0",
            "requires a partition",
        ),
        (
            "/console/api/topics/t/records?offset=0&tail=1&partition=0",
            "one of offset, time_ms and tail",
        ),
        (
            "/console/api/topics/t/records?limit=1000",
            "`limit` must be 1 to 200",
        ),
        (
            "/console/api/topics/t/records?bytes=1000000",
            "`bytes` must be 0 to",
        ),
        (
            "/console/api/topics/t/records?partition=0&offset=5",
            "offset 5",
        ),
    ] {
        let (status, body) = get(&broker, path).await;
        assert_eq!(status, 400, "{path}: {body}");
        assert!(body.contains(word), "{path}: {body}");
    }
    let (status, ..) = request(
        broker.broker().http_addr(),
        "DELETE /console/api/topics/t",
        &[],
        "",
    )
    .await;
    assert_eq!(status, 405);
}

#[tokio::test]
async fn an_unknown_host_name_is_rejected() {
    let broker = TestBroker::start().await;
    let address = broker.broker().http_addr();
    let (status, _, body) = request(
        address,
        "GET /console/api/racks",
        &["Host: evil.example"],
        "",
    )
    .await;
    assert!(
        status == 403 && body.contains("console.hosts"),
        "{status} {body}"
    );
    let (status, ..) = request(
        address,
        "GET /console/api/racks",
        &["Host: localhost:1"],
        "",
    )
    .await;
    assert_eq!(status, 200);
}

#[tokio::test]
async fn a_page_on_an_unknown_host_reads_nothing_from_the_http_port() {
    let broker = TestBroker::start().await;
    let address = broker.broker().http_addr();
    for path in ["/metrics", "/debug/log", "/debug/config", "/livez"] {
        for (client, expected) in [
            ("User-Agent: Prometheus/3", 200),
            ("User-Agent: Mozilla/5.0", 403),
            ("Referer: http://other.example/", 403),
        ] {
            let headers = ["Host: other.example", client];
            let (status, ..) = request(address, &format!("GET {path}"), &headers, "").await;
            assert_eq!(status, expected, "{path} {client}");
        }
    }
}

#[tokio::test]
async fn disabling_the_console_does_not_affect_probes() {
    let broker = TestBroker::with(|config| config.console.enabled = false).await;
    assert_eq!(get(&broker, "/console/").await.0, 404);
    assert_eq!(get(&broker, "/").await.0, 404);
    assert_eq!(get(&broker, "/readyz").await.0, 200);
}

#[tokio::test]
async fn records_are_text_in_json_and_large_ones_are_truncated() {
    let broker = TestBroker::with(|config| config.console.write = true).await;
    broker
        .topic("t", 1, &[("max.message.bytes", "4194304")])
        .await;
    let address = broker.broker().http_addr();
    let large = "y".repeat(1 << 20);
    for value in ["<img src=x onerror=alert(1)>", &large, "last"] {
        let body = format!("{{\"key\":\"k\",\"value\":\"{value}\"}}");
        let (status, _, response) =
            request(address, "POST /console/api/topics/t/records", &WRITE, &body).await;
        assert_eq!(status, 200, "{response}");
    }
    let (status, head, body) = request(
        address,
        "GET /console/api/topics/t/records?partition=0&offset=0",
        &[],
        "",
    )
    .await;
    assert!(status == 200 && head.contains("content-type: application/json"));
    assert!(body.len() < 4096, "{} bytes", body.len());
    let list: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        list["records"][0]["value"]["text"],
        "<img src=x onerror=alert(1)>"
    );
    assert_eq!(list["records"][1]["value"]["size"], 1 << 20);
    assert_eq!(
        list["records"][1]["value"]["text"].as_str().unwrap().len(),
        512
    );
    assert_eq!(list["records"][1]["value"]["cut"], true);
    assert_eq!(list["records"][2]["offset"], 2);
    let (_, body) = get(&broker, "/console/api/topics/t/records?tail=2").await;
    let list: serde_json::Value = serde_json::from_str(&body).unwrap();
    let offsets: Vec<_> = list["records"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["offset"].as_i64().unwrap())
        .collect();
    assert_eq!(offsets, [2, 1], "the newest first");
    let (_, body) = get(&broker, "/console/api/topics/t/records?time_ms=0&limit=1").await;
    assert!(body.contains("\"offset\":0"), "{body}");
    let (_, body) = get(
        &broker,
        "/console/api/topics/t/records?partition=0&offset=1&limit=1&bytes=65536",
    )
    .await;
    let list: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        list["records"][0]["value"]["text"].as_str().unwrap().len(),
        65536
    );
}

#[tokio::test]
async fn the_console_is_read_only_by_default() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let address = broker.broker().http_addr();
    for path in [
        "/console/api/topics/t/records",
        "/console/api/brokers/1/drain",
        "/console/api/brokers/1/undrain",
    ] {
        let (status, _, body) = request(address, &format!("POST {path}"), &WRITE, "{}").await;
        assert!(
            status == 403 && body.contains("console.write"),
            "{path}: {status} {body}"
        );
    }
    assert_eq!(broker.offsets("t").await, (0, 0));
}

#[tokio::test]
async fn changes_require_same_origin_and_report_validation_errors() {
    let broker = TestBroker::with(|config| config.console.write = true).await;
    broker.topic("t", 1, &[]).await;
    let address = broker.broker().http_addr();
    let path = "POST /console/api/topics/t/records";
    let origin = "Origin: http://evil.example";
    for headers in [
        &WRITE[..1],
        &WRITE[1..],
        &[WRITE[0], WRITE[1], origin],
        &[WRITE[0], WRITE[1], "Sec-Fetch-Site: cross-site"],
    ] {
        let (status, ..) = request(address, path, headers, "{\"value\":\"x\"}").await;
        assert_eq!(status, 403, "{headers:?}");
    }
    assert_eq!(broker.offsets("t").await, (0, 0));
    for body in ["", "[]", "{\"val\":\"x\"}", "{\"value\":7}"] {
        let (status, _, response) = request(address, path, &WRITE, body).await;
        assert!(
            status == 400 && response.contains("invalid JSON record"),
            "{body}: {status} {response}"
        );
    }
    let (status, ..) = request(address, path, &WRITE, "{\"partition\":7,\"value\":\"x\"}").await;
    assert_eq!(status, 404);
    let (status, ..) = request(
        address,
        "POST /console/api/topics/__internal/records",
        &WRITE,
        "{\"value\":\"x\"}",
    )
    .await;
    assert_eq!(status, 404);
    let same = format!("Origin: http://{address}");
    let (status, _, response) = request(
        address,
        path,
        &[WRITE[0], WRITE[1], &same],
        "{\"value\":\"x\"}",
    )
    .await;
    assert_eq!(status, 200, "{response}");
    assert_eq!(broker.offsets("t").await, (0, 1));
}

#[tokio::test]
async fn pages_reflect_the_broker_configuration_and_state() {
    let broker = TestBroker::start().await;
    broker.topic("t", 3, &[("retention.ms", "1000")]).await;
    let json = async |path: &str| -> serde_json::Value {
        let (status, body) = get(&broker, path).await;
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    };
    let racks = json("/console/api/racks").await;
    assert_eq!(racks["partitions"], 3);
    assert_eq!(racks["racks"][0]["brokers"][0]["leads"], 3);
    // A single-broker cluster cannot survive losing its rack.
    assert_eq!(racks["health"]["survives"], false);
    let topic = json("/console/api/topics/t").await;
    assert_eq!(topic["partitions"].as_array().unwrap().len(), 3);
    assert_eq!(topic["partitions"][1]["leader"], 1);
    let set: Vec<_> = topic["config"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|entry| entry["changed"] == true)
        .collect();
    assert_eq!((set.len(), set[0]["value"].as_str()), (1, Some("1000")));
    let kafka = broker.broker().kafka_addr().unwrap();
    let mut client = crate::kafka::Client::connect(kafka).await;
    let hello = timberline_kafka::messages::api_versions::Request {
        client_software_name: "a-library".to_owned(),
        client_software_version: "1.2".to_owned(),
    };
    client.call(&hello, 3).await;
    let entry = json("/console/api/brokers/1").await;
    let client = &entry["kafka_clients"][0];
    assert_eq!(
        (
            &client["client_id"],
            &client["software"],
            &client["connections"]
        ),
        (&"a-test".into(), &"a-library".into(), &1.into())
    );
    let settings = entry["settings"].as_array().unwrap();
    assert!(
        settings.iter().any(
            |entry| entry["key"] == "cluster.election_timeout" && entry["value"] == "\"300ms\""
        )
    );
    assert_eq!(entry["roles_count"], 3);
    // An election is reported once the leader commits in its term, and events are polled twice a
    // second.
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let timeline = json("/console/api/timeline").await;
        let events = timeline["events"].as_array().unwrap();
        let elected = events.iter().filter(|entry| entry["topic"] == "t").count();
        if elected == 3 {
            break;
        }
        assert!(elected < 3 && Instant::now() < deadline, "{timeline}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(json("/console/api/topics?q=none").await["found"], 0);
    assert_eq!(json("/console/api/groups").await["count"], 0);
}

async fn open(address: SocketAddr, page: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let text = format!("GET /console/api/live/{page} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(text.as_bytes()).await.unwrap();
    stream
}

async fn read_until(stream: &mut TcpStream, seen: &str) -> String {
    let mut text = String::new();
    let mut bytes = [0; 4096];
    let reading = async {
        while !text.contains(seen) {
            let count = stream.read(&mut bytes).await.unwrap();
            assert!(count > 0, "ended before `{seen}`: {text}");
            text += &String::from_utf8_lossy(&bytes[..count]);
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, reading)
        .await
        .unwrap_or_else(|_| panic!("no `{seen}`"));
    text
}

#[tokio::test]
async fn a_stream_sends_changes_and_heartbeats() {
    let broker = TestBroker::start().await;
    let mut stream = open(broker.broker().http_addr(), "topics").await;
    let text = read_until(&mut stream, "event: page").await;
    assert!(
        text.to_lowercase()
            .contains("content-type: text/event-stream"),
        "{text}"
    );
    read_until(&mut stream, "event: beat").await;
    broker.topic("fresh", 1, &[]).await;
    read_until(&mut stream, "\"fresh\"").await;
    let mut failing = open(broker.broker().http_addr(), "topics/none").await;
    read_until(&mut failing, "event: failed").await;
}

#[tokio::test]
async fn streams_are_capped_and_release_their_slots() {
    let broker = TestBroker::with(|config| config.console.streams_max = 3).await;
    let address = broker.broker().http_addr();
    let mut silent = Vec::new();
    for _ in 0..3 {
        // These clients stop reading after the status line.
        let mut stream = open(address, "racks").await;
        read_until(&mut stream, "200").await;
        silent.push(stream);
    }
    let (status, body) = get(&broker, "/console/api/live/racks").await;
    assert!(
        status == 503 && body.contains("console.streams_max"),
        "{status} {body}"
    );
    // Single page requests need no stream slot.
    assert_eq!(get(&broker, "/console/api/racks").await.0, 200);
    drop(silent);
    for _ in 0..200 {
        let mut stream = open(address, "racks").await;
        if read_until(&mut stream, "HTTP/1.1 ").await.contains("200") {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the places are still taken");
}
