use simple_dns::ResourceRecord;
use simple_dns::rdata::SRV;
use tokio::net::TcpListener;

use super::*;

const DOMAIN: &str = "example.com";

/// Builds the response to an SRV query, with the given records and response code.
fn answer(question: &[u8], records: &[(u16, u16, &'static str)], code: RCODE) -> Packet<'static> {
    let asked = Packet::parse(question).expect("a question");
    assert!(asked.has_flags(PacketFlag::RECURSION_DESIRED));
    let mut packet = Packet::new_reply(asked.id());
    *packet.rcode_mut() = code;
    for (priority, port, host) in records {
        let target = Name::new_unchecked(host);
        let record = SRV { priority: *priority, weight: 0, port: *port, target };
        packet.answers.push(ResourceRecord::new(Name::new_unchecked("s"), CLASS::IN, 60, RData::SRV(record)));
    }
    packet
}

/// Starts a UDP name server that sends the given responses in order.
async fn serve(answers: Vec<Packet<'static>>) -> SocketAddr {
    let socket = UdpSocket::bind(("127.0.0.1", tailwater_testkit::free_port())).await.expect("a port");
    let address = socket.local_addr().expect("bound");
    tokio::spawn(async move {
        for mut packet in answers {
            let mut question = [0; 512];
            let (length, from) = socket.recv_from(&mut question).await.expect("a question");
            packet.set_id(Packet::parse(&question[..length]).expect("a question").id());
            socket.send_to(&packet.build_bytes_vec().expect("an answer"), from).await.expect("sent");
        }
    });
    address
}

fn resolver(servers: &[SocketAddr]) -> Resolver {
    Resolver { servers: servers.to_vec(), timeout: Duration::from_secs(20), attempts: 1 }
}

fn question_bytes() -> Vec<u8> {
    question(1, "_etcd-server._tcp.example.com", TYPE::SRV).expect("a name")
}

#[tokio::test]
async fn servers_are_sorted_by_priority() {
    let records = [(20, 1, "b.example.com"), (10, 2, "a.example.com")];
    let server = serve(vec![answer(&question_bytes(), &records, RCODE::NoError)]).await;
    let found = resolver(&[server]).lookup("etcd-server", DOMAIN).await.expect("two");
    let named = |host: &str, port| Server { host: host.into(), port };
    assert_eq!(found, [named("a.example.com", 2), named("b.example.com", 1)]);
}

#[tokio::test]
async fn the_next_server_is_asked_when_one_fails_and_not_when_there_is_no_service() {
    let broken = serve(vec![answer(&question_bytes(), &[], RCODE::ServerFailure)]).await;
    let empty = serve(vec![answer(&question_bytes(), &[], RCODE::NameError)]).await;
    let error = resolver(&[broken, empty]).lookup("etcd-server", DOMAIN).await.expect_err("no service");
    assert_eq!(error.to_string(), format!("lookup _etcd-server._tcp.example.com on {empty}: no such host"));
    let error = resolver(&[empty]).lookup("etcd-server", &"a".repeat(64)).await.expect_err("no name");
    assert!(matches!(error, LookupError::Name(_)), "{error}");
}

#[tokio::test]
async fn a_truncated_response_falls_back_to_tcp() {
    let mut cut = answer(&question_bytes(), &[], RCODE::NoError);
    cut.set_flags(PacketFlag::TRUNCATION);
    let server = serve(vec![cut]).await;
    let listener = TcpListener::bind(server).await.expect("the same port");
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut question = vec![0; stream.read_u16().await.expect("a length").into()];
        stream.read_exact(&mut question).await.expect("a question");
        let mut packet = answer(&question, &[(1, 7, "long.example.com")], RCODE::NoError);
        packet.set_id(Packet::parse(&question).expect("a question").id());
        let bytes = packet.build_bytes_vec().expect("an answer");
        stream.write_u16(u16::try_from(bytes.len()).expect("short")).await.expect("sent");
        stream.write_all(&bytes).await.expect("sent");
    });
    let found = resolver(&[server]).lookup("etcd-server", DOMAIN).await.expect("one");
    assert_eq!(found, [Server { host: "long.example.com".into(), port: 7 }]);
}

#[tokio::test]
async fn an_address_has_all_its_names() {
    let mut packet = answer(&question_bytes(), &[], RCODE::NoError);
    for host in ["a.clients", "a.peers"] {
        let record = RData::PTR(Name::new_unchecked(host).into());
        packet.answers.push(ResourceRecord::new(Name::new_unchecked("s"), CLASS::IN, 60, record));
    }
    let resolver = resolver(&[serve(vec![packet]).await]);
    let hosts = "10.0.0.1 one two # three\n10.0.0.11 other\n#10.0.0.2 old\n10.0.0.1\tfour\r\n";
    assert_eq!(resolver.names_of([10, 0, 0, 1].into(), hosts).await, ["one", "two", "four"]);
    assert_eq!(resolver.names_of([10, 0, 0, 2].into(), hosts).await, ["a.clients", "a.peers"]);
    assert_eq!(reverse::pointer_name([10, 0, 0, 2].into()), "2.0.0.10.in-addr.arpa");
    let long = reverse::pointer_name("fd00::1a".parse().expect("an address"));
    assert_eq!(long, format!("a.1.{}d.f.ip6.arpa", "0.".repeat(28)));
}
