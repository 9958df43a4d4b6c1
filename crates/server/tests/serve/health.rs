//! Raises conditions for real, and looks for them from a member, a fanout and a gateway.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;

use rcgen::ExtendedKeyUsagePurpose::ServerAuth;
use serde_json::Value;
use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction, maintenance_client::MaintenanceClient};
use tailwater_testkit::{PATIENCE, Process, free_port, wait_until};

use crate::cluster::{Cluster, kill};
use crate::support::{Server, command, get, serve_flags, tailwater};
use crate::tls::pki::{Authority, NODE, Wanted, replace};
use crate::ui::Events;

/// Starts a fanout and a gateway.
fn readers(upstream: &str, flags: &[&str]) -> [Server; 2] {
    ["fanout", "gateway"].map(|role| {
        let own = [format!("--roles={role}"), format!("--name={role}"), format!("--upstream={upstream}")];
        Server::start_bare(&[&own.each_ref().map(String::as_str), flags].concat())
    })
}

/// Waits until `tailwater status` and `/ui` at each node show `text`, or no longer do.
fn await_views(nodes: &[&Server], text: &str, is_shown: bool) {
    for node in nodes {
        wait_until(&format!("status: {text}"), || node.command("status").is_ok_and(|it| it.contains(text) == is_shown));
        Events::open(node.port).wait_for(text, |frame| {
            let lines = frame["problems"].as_array().unwrap();
            lines.iter().any(|line| line.as_str().unwrap().contains(text)) == is_shown
        });
    }
}

/// Waits until the node's `/status`, metric and log have the condition, or its end.
fn await_own(node: &Server, kind: &str, is_raised: bool) {
    let series = format!("tailwater_condition{{kind=\"{kind}\"}}");
    wait_until(&series, || (node.metric(&series) > 0.0) == is_raised);
    assert_eq!(get(node.port, "/status").body.contains(&format!("\"kind\":\"{kind}\"")), is_raised);
    wait_until(&format!("the log has {kind}"), || {
        let log = node.log();
        let mut lines = log.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let last = lines.find(|line| line["condition"] == kind);
        last.is_some_and(|line| line["msg"] != "a condition has ended") == is_raised
    });
}

fn start_member(flags: &[&str]) -> (Server, String) {
    let server = Server::start(flags);
    let status: Value = serde_json::from_str(&get(server.port, "/status").body).unwrap();
    let peer_url = status["node"]["peer_urls"][0].as_str().unwrap().to_owned();
    (server, peer_url)
}

#[tokio::test]
async fn alarms_show_at_every_node() {
    let (member, upstream) = start_member(&["--quota-backend-bytes=8MiB"]);
    let [fanout, gateway] = readers(&upstream, &[]);
    let all = [&member, &fanout, &gateway];
    let put = async |number: usize| {
        let mut value = vec![0; 256 << 10];
        rand::fill(&mut value[..]);
        let put = pb::PutRequest { key: format!("/k/{number}").into(), value: value.into(), ..Default::default() };
        member.kv().await.put(put).await.is_ok()
    };
    for number in 0..28 {
        assert!(put(number).await);
    }
    await_own(&member, "quota-nearly-full", true);
    await_views(&all, "default: this member's store is near its quota: 7.", true);
    assert_eq!(get(member.port, "/health").status, 200);

    for number in 28.. {
        if !put(number).await {
            break;
        }
    }
    await_views(&all, "default, fanout: NOSPACE is raised for default", true);
    for node in [&member, &fanout] {
        await_own(node, "nospace", true);
        assert_eq!([get(node.port, "/health").status, get(node.port, "/readyz").status], [503, 200]);
    }
    member.command(&format!("compact {} --physical", member.revision_of("del /k/ --prefix"))).unwrap();
    await_views(&all, "NOSPACE", false);
    await_own(&member, "quota-nearly-full", false);

    let (action, alarm) = (AlarmAction::Activate as i32, pb::AlarmType::Corrupt as i32);
    let mut maintenance = MaintenanceClient::new(member.channel().await);
    maintenance.alarm(pb::AlarmRequest { action, member_id: 0xab, alarm }).await.unwrap();
    await_views(&all, "default, fanout: CORRUPT is raised for ab", true);
    await_own(&fanout, "corrupt", true);
    member.command("alarm disarm").unwrap();
    await_views(&all, "CORRUPT", false);
    await_own(&fanout, "corrupt", false);
}

#[test]
fn a_store_without_a_quota_is_never_near_it() {
    let member = Server::start(&["--quota-backend-bytes=-1"]);
    // The same check sets this metric.
    wait_until("the store is checked", || member.find_metric("tailwater_writes_throttled").is_some());
    await_own(&member, "quota-nearly-full", false);
}

#[test]
fn a_lost_quorum_shows_at_every_node() {
    let mut cluster = Cluster::new();
    let [mut first, mut survivor, mut third] = [0, 1, 2].map(|at| cluster.start(at, &[]));
    for member in [&mut first, &mut survivor, &mut third] {
        member.wait_ready();
    }
    let [fanout, gateway] = readers(&cluster.peer_urls[1][0], &[]);
    let all = [&survivor, &fanout, &gateway];
    kill(&mut first);
    kill(&mut third);
    await_own(&survivor, "no-leader", true);
    await_own(&fanout, "no-leader", true);
    await_views(&all, "m1, fanout: there is no leader", true);
    for node in all {
        Events::open(node.port).wait_for("the silent members", |frame| frame["findings"][0]["nodes"] == "m0, m2");
    }
    let _back = cluster.start(2, &[]);
    await_views(&all, "there is no leader", false);
    await_own(&survivor, "no-leader", false);
    await_own(&fanout, "no-leader", false);
}

#[test]
fn a_member_that_restarts_without_a_quorum_serves_its_pages_but_no_probe() {
    let mut cluster = Cluster::new();
    let mut members = [0, 1, 2].map(|at| cluster.start(at, &[]));
    for member in &mut members {
        member.wait_ready();
    }
    members.iter_mut().for_each(kill);
    let survivor = cluster.start(0, &[]);
    let port = survivor.metrics_port;
    wait_until("the port is bound", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    let probe = std::thread::spawn(move || get(port, "/livez").status);
    assert_eq!(get(port, "/ui/runbook").status, 200);
    Events::open(port).wait_for("the section", |frame| frame["findings"][0]["anchor"] == "loss-of-a-majority");
    assert!(!probe.is_finished(), "a startup probe must go on waiting");
    let _back = cluster.start(1, &[]);
    assert_eq!(probe.join().unwrap(), 200);
}

#[test]
fn a_failed_reload_and_a_near_end_only_warn() {
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new(home.path(), "ca");
    let own = authority.sign("node", &Wanted { days: (0, 1), ..NODE });
    let flags = [("cert-file", &own.cert), ("key-file", &own.key), ("trusted-ca-file", &authority.file())]
        .map(|(flag, file)| format!("--{flag}={}", file.display()));
    let flags = flags.each_ref().map(String::as_str);
    let (member, upstream) = start_member(&flags);
    let [fanout, gateway] = readers(&upstream, &flags);
    let all = [&member, &fanout, &gateway];
    let end = |node: &Server| node.find_metric("tailwater_certificate_expiry_timestamp_seconds{flag=\"cert-file\"}");
    wait_until("the end is exported", || all.into_iter().all(|node| end(node).is_some()));

    // A certificate for one day that is renewed in time raises nothing.
    let first_end = end(&member);
    own.become_like(&authority.sign("next", &Wanted { days: (0, 2), ..NODE }));
    wait_until("the end has moved", || all.into_iter().all(|node| end(node) > first_end));
    for node in all {
        assert!(!node.log().contains("certificate-expires") && !node.log().contains("reload-failed"), "{}", node.log());
    }

    replace(&own.key, b"truncated");
    for node in all {
        await_own(node, "reload-failed", true);
        assert_eq!(get(node.port, "/readyz").status, 200);
    }
    await_views(&all, "the changed TLS files of --cert-file can't be loaded", true);
    assert!(member.command("status").unwrap().contains("node.key: is not a PEM file"));
    let public =
        Events::open(member.metrics_port).next().unwrap().to_string() + &get(member.metrics_port, "/status").body;
    assert!(public.contains("reload-failed") && !public.contains("node.key"), "{public}");

    own.become_like(&authority.sign("old", &Wanted { days: (-30, 1), ..NODE }));
    for node in all {
        await_own(node, "reload-failed", false);
        await_own(node, "certificate-expires", true);
    }
    await_views(&all, "a certificate in --cert-file expires at", true);
    own.become_like(&authority.sign("new", &NODE));
    await_views(&all, "a certificate in", false);
}

#[test]
fn a_renewal_that_is_only_for_servers_warns() {
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new(home.path(), "ca");
    let own = authority.sign("node", &NODE);
    let flags = [("cert", &own.cert), ("key", &own.key)]
        .map(|(name, file)| format!("--peer-client-{name}-file={}", file.display()));
    let member = Server::start(&flags.each_ref().map(String::as_str));
    await_own(&member, "certificate-rejected", false);
    own.become_like(&authority.sign("server", &Wanted { usages: &[ServerAuth], ..NODE }));
    await_own(&member, "certificate-rejected", true);
    await_views(&[&member], "will reject the certificate in --peer-client-cert-file", true);
    assert_eq!(get(member.port, "/health").status, 200);
    own.become_like(&authority.sign("both", &NODE));
    await_own(&member, "certificate-rejected", false);
}

#[test]
fn a_broken_members_file_and_a_missing_collector_warn() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("members");
    replace(&file, b"other=http://127.0.0.1:1");
    let member = Server::start(&[
        &format!("--members-file={}", file.display()),
        "--enable-distributed-tracing",
        "--distributed-tracing-sampling-rate=1000000",
        &format!("--distributed-tracing-address=127.0.0.1:{}", free_port()),
    ]);
    std::fs::remove_file(&file).unwrap();
    await_own(&member, "members-file", true);
    replace(&file, b"other=http://127.0.0.1:1");
    await_own(&member, "members-file", false);
    wait_until("spans are dropped", || {
        member.command("put a b").unwrap();
        get(member.port, "/status").body.contains("spans-dropped")
    });
}

#[tokio::test]
async fn a_member_without_clients_reads_the_parameters_of_a_probe() {
    let member = Server::start(&["--roles=consensus"]);
    let status: Value = serde_json::from_str(&get(member.metrics_port, "/status").body).unwrap();
    let upstream = format!("--upstream={}", status["node"]["peer_urls"][0].as_str().unwrap());
    let fanout = Server::start_bare(&["--roles=fanout", &upstream]);
    let (action, alarm) = (AlarmAction::Activate as i32, pb::AlarmType::Nospace as i32);
    let mut maintenance = MaintenanceClient::new(fanout.channel().await);
    maintenance.alarm(pb::AlarmRequest { action, member_id: 0xab, alarm }).await.unwrap();
    for node in [&member, &fanout] {
        wait_until("the alarm", || get(node.metrics_port, "/health").body.contains("ALARM NOSPACE"));
        assert_eq!(get(node.metrics_port, "/health?exclude=NOSPACE&serializable=true").status, 200);
    }
}

#[test]
fn a_node_without_its_cluster_says_what_it_waits_for() {
    let home = tempfile::tempdir().unwrap();
    let member = Server::start(&[]);
    let port = free_port();
    let (url, wrong) = (format!("http://127.0.0.1:{port}"), format!("http://127.0.0.1:{}", member.port));
    let line = format!(
        "serve --roles=fanout --name=lost --upstream={wrong} --listen-client-urls={url} --advertise-client-urls={url}"
    );
    let mut fanout =
        Server::spawn(port, home.path().join("log"), &line.split(' ').map(str::to_owned).collect::<Vec<_>>());
    fanout.wait_for("waiting for an upstream to answer");
    let reason = format!("waiting for an upstream: {wrong} appears to be a client URL");
    assert!(fanout.command("status").unwrap_err().contains(&reason));
    let both = command(&format!("status --endpoints={wrong},{url}")).unwrap();
    assert!(both.contains(&format!("\n{url}: {reason}")), "{both}");
    // The node can't know whether there is a leader.
    let frame = Events::open(port).next().unwrap();
    let [only] = &frame["problems"].as_array().unwrap()[..] else { panic!("{frame}") };
    assert!(only.as_str().unwrap().starts_with(&format!("lost: {reason}")), "{frame}");
    let heading = format!(" id={}>", frame["findings"][0]["anchor"]);
    assert!(get(port, "/ui/runbook").body.contains(&format!("{heading}A fanout that is not ready<")), "{frame}");
}

#[test]
fn audit_logs_on_all_nodes_are_no_finding() {
    let (member, upstream) = start_member(&["--audit-log=stdout"]);
    let _fanout = Server::start_bare(&["--roles=fanout", &format!("--upstream={upstream}"), "--audit-log=stdout"]);
    let frame = Events::open(member.port).wait_for("the fanout", |frame| frame["nodes"][1]["state"] == "ready");
    assert_eq!(frame["findings"], serde_json::json!([]));
}

#[test]
fn systemd_gets_the_status_and_the_priorities() {
    let home = tempfile::tempdir().unwrap();
    let (socket, log) = (home.path().join("notify"), home.path().join("log"));
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(PATIENCE)).unwrap();
    let journal = File::create(&log).unwrap().metadata().unwrap();
    let flags = serve_flags(free_port(), &home.path().join("data"));
    let mut command = tailwater(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    command.env("NOTIFY_SOCKET", socket).env("JOURNAL_STREAM", format!("{}:{}", journal.dev(), journal.ino()));
    let member = Process::logged(&mut command, &log).unwrap();
    let await_messages = |mut awaited: Vec<&str>| {
        while !awaited.is_empty() {
            let mut message = [0; 4096];
            let length = manager.recv(&mut message).unwrap();
            awaited.retain(|text| text.as_bytes() != &message[..length]);
        }
    };
    await_messages(vec!["READY=1", "STATUS=all is well"]);
    std::fs::create_dir(home.path().join("data/kept-member-1")).unwrap();
    await_messages(vec!["STATUS=this member keeps old data that the cluster may lack"]);
    let text = member.log();
    assert!(text.contains("<6>{\"level\":\"info\"") && text.contains("<4>{\"level\":\"warn\""), "{text}");
    assert!(text.lines().all(|line| line.starts_with('<')), "{text}");
}

#[test]
fn an_unknown_flag_is_an_error_in_the_journal() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let journal = log.as_file().metadata().unwrap();
    let mut command = tailwater(&["serve", "--nope"]);
    command.env("JOURNAL_STREAM", format!("{}:{}", journal.dev(), journal.ino()));
    command.stderr(log.reopen().unwrap()).status().unwrap();
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(text.starts_with("<3>error: unexpected argument '--nope'"), "{text}");
}
