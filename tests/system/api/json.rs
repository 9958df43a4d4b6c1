//! The JSON API: curl sends the same requests to etcd and Tailwater, and the responses are compared.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use tailwater_testkit::{PATIENCE, command, free_port, left_out};
use tailwater_tests::{Kind, Options, Server, program};

use crate::api::client::Api;

/// The path and body of each request, in order. Endless streams are read for one second.
const REQUESTS: &[(&str, &str)] = &[
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("kv/put", r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#),
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy","lease":5}"#),
    ("kv/range", r#"{"key":"Zm9v"}"#),
    ("kv/range", r#"{"key":"Zm9v","rangeEnd":"Zm9w","sortOrder":"DESCEND","sort_target":2,"limit":"1"}"#),
    ("kv/range", r#"{"key":"Zm9v","sort_order":"NOPE","nope":[{}]}"#),
    ("kv/range", r#"{"key":"AA==","range_end":"AA==","count_only":true}"#),
    ("kv/range", r#"{"key":"Zm9v"} and what follows"#),
    ("kv/range", r#"{"key":"Zm9v""#),
    ("kv/range", ""),
    ("kv/nope", "{}"),
    (
        "kv/txn",
        r#"{"compare":[{"target":"VALUE","key":"Zm9v","value":"YmF6"}],
            "success":[{"requestRange":{"key":"Zm9v"}},{"request_put":{"key":"YQ=="}}],"failure":[{"request_delete_range":{"key":"YQ=="}}]}"#,
    ),
    ("kv/deleterange", r#"{"key":"YQ==","prev_kv":true}"#),
    ("kv/compaction", r#"{"revision":"4","physical":true}"#),
    ("kv/compaction", r#"{"revision":"4"}"#),
    ("kv/range", r#"{"key":"Zm9v","revision":"2"}"#),
    ("kv/range", r#"{"key":"Zm9v","revision":"900"}"#),
    ("watch", r#"{"create_request":{"key":"Zm9v","start_revision":"4"}}"#),
    (
        "watch",
        r#"{"create_request":{"key":"YQ==","start_revision":"4","watch_id":7}}{"create_request":{"key":"Zm9v"}}"#,
    ),
    ("watch", r#"{"create_request":{"key":"Zm9v","start_revision":"1"}}"#),
    ("lease/grant", r#"{"TTL":"100","ID":7}"#),
    ("lease/grant", r#"{"TTL":"100","ID":7}"#),
    ("lease/keepalive", r#"{"ID":7}{"ID":8}"#),
    ("kv/lease/timetolive", r#"{"ID":8}"#),
    ("lease/leases", ""),
    ("kv/lease/revoke", r#"{"ID":7}"#),
    ("lease/revoke", r#"{"ID":7}"#),
    ("cluster/member/remove", r#"{"ID":"99"}"#),
    ("cluster/member/promote", r#"{"ID":"99"}"#),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE","memberID":"5"}"#),
    ("maintenance/alarm", "{}"),
    ("maintenance/alarm", r#"{"action":2,"alarm":1,"memberID":5}"#),
    ("maintenance/defragment", ""),
    ("maintenance/transfer-leadership", r#"{"targetID":"5"}"#),
    ("maintenance/downgrade", r#"{"action":"VALIDATE","version":"3.5"}"#),
    ("maintenance/downgrade", r#"{"action":"VALIDATE","version":"3.4.0"}"#),
    ("maintenance/downgrade", r#"{"action":"VALIDATE","version":"x"}"#),
    // Don't start a real downgrade: a single-member etcd would finish it at an unpredictable time.
    ("maintenance/downgrade", r#"{"action":"ENABLE","version":"3.4.0"}"#),
    ("maintenance/downgrade", r#"{"action":"CANCEL"}"#),
    ("maintenance/status", ""),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    ("election/proclaim", ""),
    ("election/campaign", r#"{"name":"ZQ==","value":"dg==","lease":"99"}"#),
    ("lease/grant", r#"{"TTL":"100","ID":"99"}"#),
    ("election/campaign", r#"{"name":"ZQ==","value":"dg==","lease":"99"}"#),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    ("election/observe", r#"{"name":"ZQ=="}"#),
    ("lock/lock", r#"{"name":"bG9jaw==","lease":"99"}"#),
    ("lock/unlock", r#"{"key":"bG9jay82Mw=="}"#),
    ("auth/status", ""),
    ("auth/authenticate", r#"{"name":"a","password":"b"}"#),
    ("auth/role/add", r#"{"name":"r"}"#),
    ("auth/role/grant", r#"{"name":"r","perm":{"permType":"READWRITE","key":"Zm9v"}}"#),
    ("auth/role/get", r#"{"role":"r"}"#),
    ("auth/user/add", r#"{"name":"root","password":"p"}"#),
    ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
    ("auth/user/list", ""),
    ("auth/enable", ""),
    ("auth/enable", ""),
    ("auth/user/list", ""),
    ("kv/range", r#"{"key":"Zm9v"}"#),
];

/// Numeric fields that may differ between servers.
const OWN: &[&str] = &[
    "cluster_id",
    "member_id",
    "raft_term",
    "raftTerm",
    "leader",
    "dbSize",
    "dbSizeInUse",
    "raftIndex",
    "raftAppliedIndex",
];

/// Reads endless responses for one second. Others get more time, because password hashing is slow on a busy machine.
fn curl(url: &str, arguments: &[&str]) -> String {
    let is_endless = ["/watch", "/observe"].iter().any(|path| url.ends_with(path));
    let seconds = if is_endless { "1" } else { "30" };
    let output = command("curl").args(["-s", "-i", "-m", seconds]).args(arguments).arg(url).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the status, the relevant headers, and the body with server-specific values masked.
fn comparable(answer: &str) -> (String, Vec<String>, String) {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
    let mut lines = head.lines();
    let status = lines.next().unwrap_or_default().to_owned();
    let ignored = ["date:", "content-length:", "transfer-encoding:", "x-accel-buffering:"];
    let is_said = |line: &String| !ignored.iter().any(|name| line.starts_with(name));
    let mut headers: Vec<_> = lines.map(str::to_lowercase).filter(is_said).collect();
    headers.sort();
    let mut body = body.to_owned();
    for name in OWN {
        let key = format!("\"{name}\":\"");
        let mut from = 0;
        while let Some(at) = body[from..].find(&key) {
            let start = from + at + key.len();
            let end = start + body[start..].find('"').unwrap();
            body.replace_range(start..end, "_");
            from = start;
        }
    }
    (status, headers, without_blanks(&body))
}

/// Whether etcd's JSON library puts spaces after commas and colons depends on the build.
fn without_blanks(json: &str) -> String {
    let (mut out, mut is_quoted, mut is_escaped) = (String::new(), false, false);
    for letter in json.chars() {
        if is_quoted || letter != ' ' {
            out.push(letter);
        }
        is_quoted ^= letter == '"' && !is_escaped;
        is_escaped = is_quoted && letter == '\\' && !is_escaped;
    }
    out
}

#[tokio::test]
async fn json_responses_match_etcd() {
    let test = "JSON beside etcd";
    if command("curl").arg("--version").output().is_err() {
        return left_out(test, "no curl on PATH");
    }
    for kind in [Kind::Tailwater, Kind::Etcd] {
        if let Err(error) = program(kind) {
            return left_out(test, &format!("{error:#}"));
        }
    }
    let etcd = Server::start(Kind::Etcd, &Options::default()).await.unwrap();
    let version = etcds_version(etcd.url());
    // etcd allows all sites by default.
    let flags =
        Options { flags: vec![format!("--reported-version={version}"), "--cors=*".into()], ..Options::default() };
    let ours = Server::start(Kind::Tailwater, &flags).await.unwrap();
    for (path, body) in REQUESTS {
        let answer = |server: &Server, method: &str| {
            let url = format!("{}/v3/{path}", server.url());
            comparable(&curl(&url, &["-X", method, "-d", body]))
        };
        assert_eq!(answer(&ours, "POST"), answer(&etcd, "POST"), "{path} {body}");
    }
    for arguments in [&["-X", "OPTIONS"][..], &["-X", "GET"], &["-X", "OPTIONS", "-H", "Origin: http://page"]] {
        let answer = |server: &Server| comparable(&curl(&format!("{}/v3/kv/range", server.url()), arguments));
        assert_eq!(answer(&ours), answer(&etcd), "{arguments:?}");
    }
    // The legacy prefix for the same API.
    let beta = |server: &Server| comparable(&curl(&format!("{}/v3beta/auth/user/list", server.url()), &["-d", "{}"]));
    assert_eq!(beta(&ours), beta(&etcd));
    with_token(&ours, &etcd);
}

fn etcds_version(url: &str) -> String {
    let answer = curl(&format!("{url}/version"), &[]);
    let (_, rest) = answer.split_once("\"etcdserver\":\"").unwrap();
    rest.split('"').next().unwrap().to_owned()
}

/// Logs in as root, then compares the responses for a valid and an invalid token.
fn with_token(ours: &Server, etcd: &Server) {
    let told = |server: &Server| {
        let login =
            curl(&format!("{}/v3/auth/authenticate", server.url()), &["-d", r#"{"name":"root","password":"p"}"#]);
        let (_, rest) = login.split_once("\"token\":\"").unwrap_or_else(|| panic!("{login}"));
        let token = format!("Authorization: {}", rest.split('"').next().unwrap());
        let list = curl(&format!("{}/v3/auth/user/list", server.url()), &["-H", &token, "-d", "{}"]);
        let wrong = curl(&format!("{}/v3/auth/user/list", server.url()), &["-H", "Authorization: x", "-d", "{}"]);
        (comparable(&list), comparable(&wrong))
    };
    assert_eq!(told(ours), told(etcd));
}

/// CORS and the host whitelist behave as in etcd, except that a site that isn't listed is refused.
#[tokio::test]
async fn cors_and_the_host_whitelist_match_etcd() {
    let test = "CORS and hosts";
    if command("curl").arg("--version").output().is_err() {
        return left_out(test, "no curl on PATH");
    }
    let flags = ["--cors=http://a:1,http://b:2", "--host-whitelist=good.example,127.0.0.1", "--metrics=extensive"];
    let options = Options { flags: flags.map(str::to_owned).to_vec(), ..Options::default() };
    let mut told = Vec::new();
    for kind in [Kind::Tailwater, Kind::Etcd] {
        if let Err(error) = program(kind) {
            return left_out(test, &format!("{error:#}"));
        }
        let server = Server::start(kind, &options).await.unwrap();
        let asked = |path: &str, headers: &[&str]| {
            let arguments: Vec<&str> = headers.iter().flat_map(|header| ["-H", header]).collect();
            comparable(&curl(&format!("{}{path}", server.url()), &arguments))
        };
        told.push([
            asked("/health", &["Origin: http://b:2"]),
            asked("/health", &["Host: good.example:99"]),
            asked("/v3/kv/range", &["Host: bad.example"]),
            asked("/health", &["Host: bad.example"]),
        ]);
        let unlisted = curl(&format!("{}/health", server.url()), &["-H", "Origin: http://c:3"]);
        assert_eq!(unlisted.contains("403 Forbidden"), kind == Kind::Tailwater, "{unlisted}");
        assert!(!unlisted.to_lowercase().contains("access-control-allow-origin"), "{unlisted}");
        let metrics = curl(&format!("{}/metrics", server.url()), &[]);
        assert!(metrics.contains("grpc_server_handling_seconds_bucket{"), "{kind:?}");
    }
    assert_eq!(told[0], told[1]);
}

/// gRPC on one port, everything else on another.
#[tokio::test]
async fn grpc_and_http_can_use_separate_ports() {
    if let Err(error) = program(Kind::Tailwater) {
        return left_out("ports apart", &format!("{error:#}"));
    }
    let port = free_port();
    let flags = vec![format!("--listen-client-http-urls=http://127.0.0.1:{port}")];
    let server = Server::start(Kind::Tailwater, &Options { flags, ..Options::default() }).await.unwrap();
    let status = |url: &str| curl(url, &[]).lines().next().unwrap_or_default().to_owned();
    assert_eq!(status(&format!("{}/health", server.url())), "HTTP/1.1 404 Not Found");
    assert_eq!(status(&format!("http://127.0.0.1:{port}/health")), "HTTP/1.1 200 OK");
    let range = curl(&format!("http://127.0.0.1:{port}/v3/kv/range"), &["-d", r#"{"key":"YQ=="}"#]);
    assert!(range.starts_with("HTTP/1.1 200"), "{range}");
}

/// An HTTP/1.1 response that is read chunk by chunk.
struct Chunks(BufReader<TcpStream>);

impl Chunks {
    fn of(url: &str, path: &str, body: &str) -> Self {
        let address = url.strip_prefix("http://").unwrap();
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(stream, "POST /v3/{path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .unwrap();
        let mut answer = BufReader::new(stream);
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            assert_ne!(answer.read_line(&mut line).expect("a line of the head"), 0);
        }
        Self(answer)
    }

    /// Returns the next chunk. An empty chunk ends the response.
    fn next(&mut self) -> Vec<u8> {
        let mut size = String::new();
        self.0.read_line(&mut size).expect("a chunk in time");
        let size = usize::from_str_radix(size.trim_end(), 16).unwrap();
        let mut chunk = vec![0; size + 2];
        self.0.read_exact(&mut chunk).expect("the whole chunk");
        chunk.truncate(size);
        chunk
    }

    /// Reads the next line, which must be a single chunk, and returns the length of the string at `path`. etcd sends
    /// the newline as a separate chunk.
    fn line(&mut self, path: &str) -> Option<usize> {
        let chunk = self.next();
        if chunk.last() != Some(&b'\n') {
            assert_eq!(self.next(), b"\n");
        }
        let line: serde_json::Value = serde_json::from_slice(&chunk).expect("a chunk is a line");
        line.pointer(path)?.as_str().map(str::len)
    }
}

/// Some clients treat each chunk as an event, while others wait for the newline.
#[tokio::test]
async fn an_event_of_any_size_arrives_immediately_as_one_chunk() {
    let Some(api) = Api::start("JSON watches", &[]).await else { return };
    let mut watch = Chunks::of(&api.url, "watch", r#"{"create_request":{"key":"aw==","range_end":"bA=="}}"#);
    assert_eq!(watch.line("/result/events"), None);
    let grant = r#"{"TTL":"100","ID":"7"}"#;
    Chunks::of(&api.url, "lease/grant", grant);
    Chunks::of(&api.url, "election/campaign", r#"{"name":"ZQ==","value":"dg==","lease":"7"}"#);
    let mut observed = Chunks::of(&api.url, "election/observe", r#"{"name":"ZQ=="}"#);
    assert_eq!(observed.line("/result/kv/value"), Some(4));
    for size in [10, 3_000, 66_000, 300_000, 1_000_000] {
        api.put("k", vec![b'v'; size]).await;
        assert_eq!(watch.line("/result/events/0/kv/value"), Some(size.div_ceil(3) * 4));
        api.put_leased("e/7", vec![b'v'; size], 7).await;
        assert_eq!(observed.line("/result/kv/value"), Some(size.div_ceil(3) * 4));
    }
}

/// A large list is streamed as the client reads it, and arrives intact.
#[tokio::test]
async fn a_large_list_ends_with_its_last_chunk() {
    let Some(api) = Api::start("JSON lists", &[]).await else { return };
    for key in 0..20 {
        api.put(&format!("k{key:02}"), vec![b'v'; 100_000]).await;
    }
    let mut list = Chunks::of(&api.url, "kv/range", r#"{"key":"aw==","range_end":"bA=="}"#);
    let mut text = Vec::new();
    loop {
        match list.next() {
            chunk if chunk.is_empty() => break,
            chunk => text.extend(chunk),
        }
    }
    let list: serde_json::Value = serde_json::from_slice(&text).unwrap();
    let kvs = list["kvs"].as_array().unwrap();
    assert_eq!((kvs.len(), &list["count"]), (20, &"20".into()));
    assert!(kvs.iter().all(|kv| kv["value"].as_str().unwrap().len() == 100_000_usize.div_ceil(3) * 4));
}
