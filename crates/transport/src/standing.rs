//! Client and service for asking a member, on its peer URLs, how far its first startup has progressed.
//!
//! Members create a cluster once all of them have reported an empty data directory. Each directory has a random *disk
//! ID*, which makes it possible to detect a different directory at the same address.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::peer as wire;
use tailwater_api::peer::founding_client::FoundingClient;
use tailwater_api::peer::founding_server::{Founding, FoundingServer};
use tailwater_consensus::first_start::{Founder, Standing, State};
use tailwater_model::MemberId;
use tonic::{Request, Response, Status};

use crate::tail::explain;
use crate::{DescribeFailed, Directory, LinkConfig, PassKey, connect};

/// Maximum request size. A request holds a name and a few URLs.
const QUESTION_BYTES_MAX: usize = 64 << 10;
/// Maximum number of passes in one answer.
const PASSES_MAX: usize = 64;

/// The startup progress of a member with an empty data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Start {
    /// The member has just started.
    #[default]
    Begun,
    /// The member has been waiting for other members for several seconds.
    Waits,
    /// The member is not allowed to start.
    Refused,
}

/// The identity that a member with an empty data directory includes in its requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Asker {
    /// The member's `--name`; empty if its release doesn't send it.
    pub name: String,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// The member's startup progress.
    pub start: Start,
}

impl Asker {
    fn to_wire(&self) -> wire::StandingRequest {
        let start = match self.start {
            Start::Begun => wire::standing_request::Start::Begun,
            Start::Waits => wire::standing_request::Start::Waits,
            Start::Refused => wire::standing_request::Start::Refused,
        };
        wire::StandingRequest {
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            start: start as i32,
            passes_for: Vec::new(),
        }
    }

    fn from_wire(question: wire::StandingRequest) -> Self {
        let start = match question.start() {
            wire::standing_request::Start::Begun => Start::Begun,
            wire::standing_request::Start::Waits => Start::Waits,
            wire::standing_request::Start::Refused => Start::Refused,
        };
        Self { name: question.name, peer_urls: question.peer_urls, start }
    }
}

fn to_wire(standing: &Standing) -> wire::Standing {
    let (state, is_caught_up) = match standing.state {
        State::Empty => (wire::standing::State::Empty, false),
        State::Holds => (wire::standing::State::Holds, false),
        State::Member { is_caught_up } => (wire::standing::State::Member, is_caught_up),
    };
    let founder =
        |founder: &Founder| wire::Founder { name: founder.name.clone(), member_id: founder.id.0, disk: founder.disk };
    wire::Standing {
        name: standing.name.clone(),
        disk: standing.disk,
        cluster_id: standing.cluster_id,
        state: state as i32,
        founders: standing.founders.iter().map(founder).collect(),
        is_caught_up,
        passes: None,
    }
}

/// Returns `None` for a state that this version doesn't recognize.
fn from_wire(standing: wire::Standing) -> Option<Standing> {
    let state = match standing.state() {
        wire::standing::State::Empty => State::Empty,
        wire::standing::State::Holds => State::Holds,
        wire::standing::State::Member => State::Member { is_caught_up: standing.is_caught_up },
        wire::standing::State::Unknown => return None,
    };
    let founder =
        |founder: wire::Founder| Founder { name: founder.name, id: MemberId(founder.member_id), disk: founder.disk };
    let founders = standing.founders.into_iter().map(founder).collect();
    Some(Standing { name: standing.name, disk: standing.disk, cluster_id: standing.cluster_id, state, founders })
}

/// Serves `tailwater.peer.v1.Founding`.
#[derive(Clone)]
pub struct StandingService {
    standing: Arc<dyn Fn() -> Standing + Send + Sync>,
    heard: Arc<dyn Fn(Asker) + Send + Sync>,
    running: Option<(PassKey, Arc<Directory>)>,
}

impl StandingService {
    /// Creates a service that calls `standing` to answer each request.
    #[must_use]
    pub fn new(standing: impl Fn() -> Standing + Send + Sync + 'static) -> Self {
        Self { standing: Arc::new(standing), heard: Arc::new(|_: Asker| {}), running: None }
    }

    /// Sets a callback, `heard`, that is called with the sender's identity for each request.
    #[must_use]
    pub fn on_question(self, heard: impl Fn(Asker) + Send + Sync + 'static) -> Self {
        Self { heard: Arc::new(heard), ..self }
    }

    /// Lets other nodes recognize the passes from `key`, and find the members in `directory`.
    #[must_use]
    pub fn with_passes(self, key: PassKey, directory: Arc<Directory>) -> Self {
        Self { running: Some((key, directory)), ..self }
    }

    fn passes(&self, urls: &[String]) -> wire::Passes {
        let Some((key, directory)) = &self.running else { return wire::Passes::default() };
        wire::Passes {
            digests: urls.iter().take(PASSES_MAX).map(|url| key.pass_for(url).digest()).collect(),
            member_urls: directory.members().into_iter().flat_map(|member| member.peer_urls).collect(),
        }
    }

    /// Returns the service for the peer port.
    #[must_use]
    pub fn into_server(self) -> FoundingServer<Self> {
        FoundingServer::new(self).max_decoding_message_size(QUESTION_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Founding for StandingService {
    async fn ask(&self, request: Request<wire::StandingRequest>) -> Result<Response<wire::Standing>, Status> {
        let passes = Some(self.passes(&request.get_ref().passes_for));
        (self.heard)(Asker::from_wire(request.into_inner()));
        Ok(Response::new(wire::Standing { passes, ..to_wire(&(self.standing)()) }))
    }
}

/// Asks the member at a peer URL about its data directory, and tells it who asks.
///
/// # Errors
/// See [`DescribeFailed`].
pub async fn ask_standing(
    asker: &Asker,
    url: &str,
    timeout: Duration,
    link: &LinkConfig,
) -> Result<Standing, DescribeFailed> {
    let asking = async {
        let mut client = FoundingClient::new(connect(url, &link.within(timeout)).await?);
        let answer = tokio::time::timeout(timeout, client.ask(asker.to_wire())).await;
        let answer = answer.map_err(|_| DescribeFailed::Silent)?.map_err(DescribeFailed::Failed)?;
        from_wire(answer.into_inner()).ok_or_else(|| {
            DescribeFailed::Refused("the member reported a state that this version doesn't recognize".into())
        })
    };
    explain(asking.await, url, &link.within(timeout)).await
}

#[cfg(test)]
mod tests {
    use tailwater_tls::Door;

    use super::*;
    use crate::{PeerPort, fetch_members, fetch_report};

    const PATIENCE: Duration = Duration::from_secs(20);

    fn standing(state: State) -> Standing {
        let founders = vec![Founder { name: "a".into(), id: MemberId(1), disk: 2 }];
        Standing { name: "a".into(), disk: 2, cluster_id: 3, state, founders }
    }

    /// Serves a port, and returns its URL.
    fn serve(port: PeerPort) -> String {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        tokio::spawn(port.into_server().serve(listener, Door::plain()));
        url
    }

    #[test]
    fn a_standing_survives_the_wire() {
        for state in [State::Empty, State::Holds, State::Member { is_caught_up: true }] {
            assert_eq!(from_wire(to_wire(&standing(state))), Some(standing(state)));
        }
        assert_eq!(from_wire(wire::Standing::default()), None);
    }

    #[tokio::test]
    async fn a_member_without_a_cluster_serves_only_its_standing() {
        let (heard, mut askers) = tokio::sync::mpsc::channel(1);
        let service = StandingService::new(|| standing(State::Holds));
        let service = service.on_question(move |asker| heard.try_send(asker).expect("each is taken before the next"));
        let url = serve(PeerPort::without_group("no group yet").add_service(service.into_server()));
        let link = LinkConfig::default();
        let told = ask_standing(&Asker::default(), &url, PATIENCE, &link).await.expect("an answer");
        assert_eq!(told, standing(State::Holds));
        assert_eq!(askers.recv().await, Some(Asker::default()), "it didn't say who it is");
        for start in [Start::Begun, Start::Waits, Start::Refused] {
            let asker = Asker { name: "b".into(), peer_urls: vec!["http://b:2380".into()], start };
            ask_standing(&asker, &url, PATIENCE, &link).await.expect("an answer");
            assert_eq!(askers.recv().await, Some(asker));
        }
        let refused = fetch_report(&url, 0, PATIENCE, &link).await.expect_err("there is no group to describe");
        assert_eq!(refused.to_string(), "no group yet");
        let refused = fetch_members(&url, PATIENCE, &link).await.expect_err("there are no members to list");
        assert!(refused.to_string().contains("503"), "{refused}");
    }
}
