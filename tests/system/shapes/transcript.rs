//! What a run has seen, as text that is the same at every node.

use std::hash::{DefaultHasher, Hasher as _};

use prost_reflect::{DynamicMessage, FieldDescriptor, Value};
use tailwater_tests::Failure;
use tonic::Code;

/// These fields differ between nodes, or with time. Only their presence is compared.
const VARYING: &[&str] = &[
    "ResponseHeader.member_id",
    "ResponseHeader.raft_term",
    "LeaseTimeToLiveResponse.TTL",
    "LeaseLeasesResponse.leases",
    "AuthenticateResponse.token",
    "AuthStatusResponse.authRevision",
    "StatusResponse.leader",
    "StatusResponse.raftIndex",
    "StatusResponse.raftAppliedIndex",
    "StatusResponse.raftTerm",
    "StatusResponse.dbSize",
    "StatusResponse.dbSizeInUse",
];
/// While a node is lost, these fields may rightly say that there is no leader.
const ABOUT_THE_LEADER: [&str; 2] = ["StatusResponse.leader", "StatusResponse.errors"];
/// Longer values are compared by their hashes.
const SHOWN_BYTES_MAX: usize = 80;
/// How much a difference shows on each side of the first character that differs.
const CONTEXT_CHARS: usize = 110;

pub(super) enum Line {
    Answer(DynamicMessage),
    /// A tested call has failed.
    Failure(Failure),
    Note(String),
}

#[derive(Default)]
pub(super) struct Transcript {
    run_id: i64,
    /// The store's revision before the run.
    pub(super) first_revision: i64,
    pub(super) drawn_ids: Vec<u64>,
    pub(super) lines: Vec<Line>,
    /// Whether the script has run to its end.
    pub(super) is_complete: bool,
}

/// What else has happened during a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Conditions {
    /// Nothing. Revisions are compared by their distance from the run's first one.
    Calm,
    /// A node was lost, and other rows have written. Revisions and hashes only have to be present.
    Loss,
}

impl Transcript {
    pub(super) fn new(run_id: i64) -> Self {
        Self { run_id, ..Self::default() }
    }

    /// The failure of a tested call, if the run has ended with one.
    pub(super) fn failure(&self) -> Option<&Failure> {
        match self.lines.last()? {
            Line::Failure(failure) => Some(failure),
            Line::Answer(_) | Line::Note(_) => None,
        }
    }

    /// Whether the run has ended with an error that contains `refusal`. Without one, whether it has succeeded.
    pub(super) fn ends_with(&self, refusal: Option<&str>) -> bool {
        match refusal {
            Some(text) => self.failure().is_some_and(|failure| failure.message.contains(text)),
            None => self.is_complete,
        }
    }

    pub(super) fn last_line(&self) -> String {
        self.line(self.lines.len().saturating_sub(1), Conditions::Calm)
    }

    /// Describes the first line that differs from the leader's.
    pub(super) fn difference(&self, leaders: &Self, conditions: Conditions) -> Option<String> {
        (0..self.lines.len().max(leaders.lines.len())).find_map(|at| {
            let (own, leaders) = (self.line(at, conditions), leaders.line(at, conditions));
            let equal = own.chars().zip(leaders.chars()).take_while(|(own, leaders)| own == leaders).count();
            let part = |line: &str| -> String {
                line.chars().skip(equal.saturating_sub(CONTEXT_CHARS)).take(2 * CONTEXT_CHARS).collect()
            };
            (own != leaders).then(|| format!("{}\n    the leader: {}", part(&own), part(&leaders)))
        })
    }

    fn line(&self, at: usize, conditions: Conditions) -> String {
        match self.lines.get(at) {
            Some(Line::Answer(message)) => self.message(message, conditions),
            Some(Line::Failure(Failure { code, message })) => {
                format!("{:?}: {}", Code::from(*code), self.without_ids(message))
            }
            Some(Line::Note(fact)) => self.without_ids(fact),
            None => "nothing".to_owned(),
        }
    }

    fn message(&self, message: &DynamicMessage, conditions: Conditions) -> String {
        let field = |(field, value): (FieldDescriptor, &Value)| {
            let name = field.name();
            let is_revision = name.ends_with("revision") || name == "rev";
            match conditions {
                _ if is_among(&field, VARYING) => name.to_owned(),
                Conditions::Loss if is_revision || name == "hash" => name.to_owned(),
                Conditions::Calm if is_revision => {
                    format!("{name}: {:+}", value.as_i64().unwrap() - self.first_revision)
                }
                _ if name == "members" => {
                    // Their order is that of their IDs, which are drawn.
                    let mut members: Vec<_> =
                        value.as_list().unwrap().iter().map(|member| self.value(member, conditions)).collect();
                    members.sort();
                    format!("{name}: [{}]", members.join(", "))
                }
                _ => format!("{name}: {}", self.value(value, conditions)),
            }
        };
        let is_compared = |(field, _): &(FieldDescriptor, &Value)| {
            conditions == Conditions::Calm || !is_among(field, &ABOUT_THE_LEADER)
        };
        format!("{{{}}}", message.fields().filter(is_compared).map(field).collect::<Vec<_>>().join(", "))
    }

    fn value(&self, value: &Value, conditions: Conditions) -> String {
        match value {
            Value::Message(message) => self.message(message, conditions),
            Value::List(list) => {
                format!("[{}]", list.iter().map(|item| self.value(item, conditions)).collect::<Vec<_>>().join(", "))
            }
            Value::Bytes(bytes) if bytes.len() > SHOWN_BYTES_MAX => {
                let mut hasher = DefaultHasher::new();
                hasher.write(bytes);
                format!("{} bytes with the hash {:x}", bytes.len(), hasher.finish())
            }
            Value::Bytes(bytes) => self.without_ids(&bytes.escape_ascii().to_string()),
            Value::String(text) => self.without_ids(text),
            // The keys of locks have their lease in hexadecimal too.
            Value::I64(number) => self.without_ids(&format!("{number:#x}")),
            Value::U64(number) => self.without_ids(&format!("{number:#x}")),
            other => format!("{other:?}"),
        }
    }

    fn without_ids(&self, text: &str) -> String {
        let text = text.replace(&format!("{:x}", self.run_id), "RUN");
        self.drawn_ids.iter().fold(text, |text, id| text.replace(&format!("{id:x}"), "DRAWN"))
    }
}

fn is_among(field: &FieldDescriptor, names: &[&str]) -> bool {
    names.contains(&format!("{}.{}", field.parent_message().name(), field.name()).as_str())
}
