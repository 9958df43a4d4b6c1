use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::rdata::{PTR, SRV};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::*;

const DOMAIN: &str = "example.com";

fn name(host: &str) -> Name {
    Name::from_ascii(format!("{host}.")).expect("a name")
}

fn srv(priority: u16, port: u16, host: &str) -> RData {
    RData::SRV(SRV::new(priority, 0, port, name(host)))
}

/// Builds the response to a query, with the given records and response code.
fn answer(question: &[u8], records: &[RData], code: ResponseCode) -> Message {
    let mut message = Message::from_vec(question).expect("a question").into_response();
    assert!(message.metadata.recursion_desired);
    message.metadata.response_code = code;
    let asked = message.queries[0].name().clone();
    message.add_answers(records.iter().map(|data| Record::from_rdata(asked.clone(), 60, data.clone())));
    message
}

/// Starts a UDP name server.
async fn serve(respond: impl Fn(&[u8]) -> Message + Send + 'static) -> SocketAddr {
    let socket = UdpSocket::bind(("127.0.0.1", tailwater_testkit::free_port())).await.expect("a port");
    let address = socket.local_addr().expect("bound");
    tokio::spawn(async move {
        let mut question = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut question).await {
            let bytes = respond(&question[..length]).to_vec().expect("an answer");
            socket.send_to(&bytes, from).await.expect("sent");
        }
    });
    address
}

fn resolver(servers: &[SocketAddr]) -> Resolver {
    Resolver { servers: servers.to_vec(), timeout: Duration::from_secs(20), attempts: 1 }
}

#[tokio::test]
async fn servers_are_sorted_by_priority() {
    let records = [srv(20, 1, "b.example.com"), srv(10, 2, "a_1.example.com")];
    let server = serve(move |question| answer(question, &records, ResponseCode::NoError)).await;
    for domain in [DOMAIN, "etcd.svc.cluster.local."] {
        let found = resolver(&[server]).lookup("etcd-server", domain).await.expect("two");
        let named = |host: &str, port| Server { host: host.into(), port };
        assert_eq!(found, [named("a_1.example.com", 2), named("b.example.com", 1)]);
    }
}

#[tokio::test]
async fn the_next_server_is_asked_when_one_fails_and_not_when_there_is_no_service() {
    let broken = serve(|question| answer(question, &[], ResponseCode::ServFail)).await;
    let refusing = serve(|question| answer(question, &[], ResponseCode::Refused)).await;
    for code in [ResponseCode::NXDomain, ResponseCode::NoError] {
        let empty = serve(move |question| answer(question, &[], code)).await;
        let error = resolver(&[broken, refusing, empty, broken]).lookup("etcd-server", DOMAIN).await.expect_err("none");
        assert_eq!(error.to_string(), format!("lookup _etcd-server._tcp.example.com on {empty}: no such host"));
    }
    let error = resolver(&[broken]).lookup("etcd-server", DOMAIN).await.expect_err("no answer");
    assert!(error.to_string().ends_with(": server misbehaving"), "{error}");
    let error = resolver(&[broken]).lookup("etcd-server", &"a".repeat(64)).await.expect_err("no name");
    assert!(matches!(error, LookupError::Name(_)), "{error}");
}

#[tokio::test]
async fn each_server_has_its_own_timeout() {
    let sockets = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").expect("a port"));
    let silent = sockets.each_ref().map(|socket| socket.local_addr().expect("bound"));
    let resolver = Resolver { timeout: Duration::from_millis(100), ..resolver(&silent) };
    let error = resolver.lookup("etcd-server", DOMAIN).await.expect_err("no answer");
    assert!(error.to_string().ends_with(&format!("on {}: i/o timeout", silent[1])), "{error}");
}

#[tokio::test]
async fn a_truncated_response_falls_back_to_tcp() {
    let server = serve(|question| {
        let mut cut = answer(question, &[], ResponseCode::NoError);
        cut.metadata.truncation = true;
        cut
    })
    .await;
    let listener = TcpListener::bind(server).await.expect("the same port");
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut question = vec![0; stream.read_u16().await.expect("a length").into()];
        stream.read_exact(&mut question).await.expect("a question");
        let message = answer(&question, &[srv(1, 7, "long.example.com")], ResponseCode::NoError);
        let bytes = message.to_vec().expect("an answer");
        stream.write_u16(u16::try_from(bytes.len()).expect("short")).await.expect("sent");
        stream.write_all(&bytes).await.expect("sent");
    });
    let found = resolver(&[server]).lookup("etcd-server", DOMAIN).await.expect("one");
    assert_eq!(found, [Server { host: "long.example.com".into(), port: 7 }]);
}

#[tokio::test]
async fn an_address_has_all_its_names() {
    let records = ["a.clients", "a.peers"].map(|host| RData::PTR(PTR(name(host))));
    let resolver = resolver(&[serve(move |question| answer(question, &records, ResponseCode::NoError)).await]);
    let hosts = b"10.0.0.1 one two # three\n10.0.0.11 other\n#10.0.0.2 old\n10.0.0.1\tfour\r\n";
    let mut names = resolver.names_of([10, 0, 0, 1].into(), hosts).await;
    names.sort();
    assert_eq!(names, ["four", "one", "two"]);
    for address in ["10.0.0.2", "fd00::1a"] {
        assert_eq!(resolver.names_of(address.parse().expect("an address"), hosts).await, ["a.clients", "a.peers"]);
    }
}
