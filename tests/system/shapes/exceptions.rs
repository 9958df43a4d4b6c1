//! The one list of what may fail when a node is lost.

use tailwater_tests::Failure;
use tonic::Code;

use super::losses::Victim;
use super::nodes::Shape;
use super::rows::{Row, rows};

struct Exception {
    /// The manual's words.
    text: &'static str,
    /// The names of rows, or of methods with all their rows.
    calls: &'static [&'static str],
    applies: fn(Situation) -> bool,
}

/// Where a call is made, and which node is lost.
#[derive(Clone, Copy)]
pub(super) struct Situation {
    pub(super) shape: Shape,
    pub(super) victim: Victim,
}

const EXCEPTIONS: &[Exception] = &[
    Exception {
        text: "It administers the cluster: it compacts, defragments or downgrades, or changes members, the \
               leader, users, roles, alarms, quotas, cells or a mirror.",
        calls: &[
            "KV/Compact",
            "Cluster/MemberAdd",
            "Cluster/MemberRemove",
            "Cluster/MemberUpdate",
            "Cluster/MemberPromote",
            "Maintenance/Alarm, disarm",
            "Maintenance/Defragment",
            "Maintenance/MoveLeader",
            "Maintenance/Downgrade",
            "Auth/AuthEnable",
            "Auth/AuthDisable",
            "Auth/UserAdd",
            "Auth/UserDelete",
            "Auth/UserChangePassword",
            "Auth/UserGrantRole",
            "Auth/UserRevokeRole",
            "Auth/RoleAdd",
            "Auth/RoleDelete",
            "Auth/RoleGrantPermission",
            "Auth/RoleRevokePermission",
            "Tenants/Quotas, remove",
            "Tenants/Restore",
            "Tenants/Report",
        ],
        applies: |_| true,
    },
    Exception {
        text: "It is a write whose answer has stored values: it asks for `prev_kv`, or reads in the branch that \
               writes. Kubernetes sends no such writes.",
        calls: &["KV/Put, previous value", "KV/DeleteRange, previous values", "KV/Txn, writes and reads"],
        applies: |_| true,
    },
    untried(
        "It is a write, and a node on its way runs 0.6.0. Or a relay or fanout that carries it is lost within seconds \
         of another fault, such as a change of the leader.",
    ),
    Exception {
        text: "It is a write through a gateway that the lost leader would have refused anyway.",
        calls: &["KV/Txn, too many operations"],
        applies: |it| it.shape == Shape::Gateway && it.victim == Victim::Leader,
    },
    Exception {
        text: "It is a watch that a gateway has passed on to the lost node. The client \
               [resumes](../concepts/README.md#what-a-watcher-is-promised) it.",
        calls: &["Watch/Watch, events", "Watch/Watch, history", "Watch/Watch, progress"],
        applies: |it| it.shape == Shape::Gateway,
    },
    Exception {
        text: "The lost node has sent part of a long answer, such as a snapshot or a large list.",
        calls: &["Maintenance/Snapshot"],
        applies: |it| it.shape != Shape::Follower,
    },
    untried("The client's own node is lost."),
    untried(
        "No leader is elected within 5 s plus two election timeouts, or the next one has just started or was restored.",
    ),
    untried("It is a write to a mirror."),
];

/// An exception that allows no row to fail, because this suite doesn't bring its case about.
const fn untried(text: &'static str) -> Exception {
    Exception { text, calls: &[], applies: |_| false }
}

pub(super) fn may_fail(row: &Row, situation: Situation) -> bool {
    let covers = |exception: &Exception| exception.calls.iter().any(|call| names(call, row));
    EXCEPTIONS.iter().any(|exception| covers(exception) && (exception.applies)(situation))
}

/// Whether the error tells a client that the outcome is unknown. Locks and elections turn every code into Unknown.
pub(super) fn is_about_a_loss(failure: &Failure) -> bool {
    matches!(Code::from(failure.code), Code::Unavailable | Code::Unknown)
}

fn names(call: &str, row: &Row) -> bool {
    call == row.name || call == row.method()
}

#[test]
fn each_exception_names_rows() {
    let rows = rows();
    for call in EXCEPTIONS.iter().flat_map(|exception| exception.calls) {
        assert!(rows.iter().any(|row| names(call, row)), "no row is named {call}");
    }
}

#[test]
fn the_manual_has_the_same_list() {
    let manual = crate::manual::read("docs/reference/nodes.md");
    let (_, section) = manual.split_once("## Calls that fail with a lost node\n").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('#'));
    let listed: Vec<_> = lines.filter_map(|line| line.strip_prefix("* ")).collect();
    assert_eq!(listed, EXCEPTIONS.iter().map(|exception| exception.text).collect::<Vec<_>>());
}
