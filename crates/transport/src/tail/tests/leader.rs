//! What a reader believes about the leader repairs itself.

use tailwater_model::{MemberId, Source, Term};

use super::*;

const TERM: Term = Term(7);
const LEADER: Fact = Fact::Leader(Some(MemberId(2)), TERM);

/// A reader of one node, which keeps the newest fact.
struct Reader {
    remote: RemoteSource,
    cursor: Cursor,
    heard: Option<Fact>,
}

impl Reader {
    fn at(node: &Node, cursor: Cursor) -> Self {
        let remote = RemoteSource::new(RemoteSourceConfig::new(vec![node.url()], MemberId(50))).unwrap();
        Self { remote, cursor, heard: None }
    }

    fn hears(&mut self, fact: &Fact) {
        wait_until("the reader hears who leads", || {
            for frame in self.remote.follow(self.cursor, 1 << 20, Duration::from_millis(50)).unwrap() {
                self.cursor = self.cursor.after(&frame);
                self.heard = frame.facts.last().cloned().or(self.heard.take());
            }
            self.heard.as_ref() == Some(fact)
        });
    }
}

fn publish(writer: &Writer, position: u64, fact: &Fact) {
    let (position, revision) = (Position(position), writer.tail.end().revision);
    let frame = Frame { position, term: TERM, revision, facts: vec![fact.clone()], ..Frame::default() };
    writer.tail.publish(vec![Arc::new(frame)]);
}

/// The member learns of the leader while it catches up with the reader, and then no write follows.
#[test]
fn a_source_names_a_leader_that_it_recorded_before_the_readers_position() {
    let writer = Writer::new();
    let gone = Fact::Leader(None, TERM);
    publish(&writer, 1, &gone);
    // With such an age the source counts as leaderless, so the reader doesn't ask again.
    let view = || SourceView { path: vec![1], age: Duration::from_millis(1), ..Default::default() };
    let node = Node::start_with(&writer, TailServiceConfig::default(), view);
    let mut reader = Reader::at(&node, Cursor { position: Position(3), ..writer.tail.end() });
    reader.hears(&gone);
    publish(&writer, 3, &LEADER);
    reader.hears(&LEADER);
}

/// A candidate can announce a term in which nobody is elected. The reader ignores earlier terms, but not for ever.
#[test]
fn a_reader_returns_to_the_term_of_a_leader_that_confirms_its_data() {
    let writer = Writer::new();
    let candidate = Fact::Leader(None, Term(9));
    publish(&writer, 1, &candidate);
    let node = Node::start(&writer, TailServiceConfig::default());
    let mut reader = Reader::at(&node, writer.tail.end());
    reader.hears(&candidate);
    publish(&writer, 2, &LEADER);
    reader.hears(&LEADER);
}
