//! Node-to-node extensions to the Watch RPC.

use http::HeaderName;

use crate::token_use::TokenUse;

/// The lowest ID for the watches that a gateway swaps in to replace a client's own watch. All of the gateway's other
/// watch IDs are lower.
pub const FIRST_SWAPPED: i64 = 1 << 48;

/// Response header: the replica recognizes that a node opened this stream, and so allows swaps after the token has
/// expired. A stream without the node's proof lacks it.
pub const KNOWS_FORWARDER: HeaderName = HeaderName::from_static("tailwater-vouched");

/// Indicates that a node sends a progress notification before it ends a watch stream. The node adds this header to the
/// watch requests that it receives, as a signal to its own watch code. It also adds the header to the response, which
/// tells a gateway to send progress before ending the client's stream too.
pub const PROGRESS_ON_CLOSE: HeaderName = HeaderName::from_static("tailwater-progress-on-close");

/// The progress request that a node adds to a watch stream just before ending it. Includes the gRPC prefix.
pub const LAST_PROGRESS_REQUEST: &[u8] = &[0, 0, 0, 0, 5, 0x1a, 0, 0xb0, 0x06, 1];

/// Like [`LAST_PROGRESS_REQUEST`], but only for the watchers that have `progress_notify`.
pub const LAST_NOTIFY_REQUEST: &[u8] = &[0, 0, 0, 0, 8, 0x1a, 0, 0xb0, 0x06, 1, 0xc8, 0x06, 1];

/// Fields that a node appends to a `WatchRequest`. Field 100 is the revision floor in a multi-cell cluster.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct WatchMarks {
    /// For a create request: the ID of the watch on this stream that the new one replaces.
    #[prost(int64, optional, tag = "101")]
    pub replaces: Option<i64>,
    /// For a progress request: the stream is about to end, so every eligible watcher should get a progress
    /// notification.
    #[prost(bool, tag = "102")]
    pub is_last: bool,
    /// For a progress request: it comes from a polling client, so for a short time the stream should get a further
    /// progress notification (a *follow-up*) for each new revision.
    #[prost(bool, tag = "103")]
    pub wants_follow_ups: bool,
    /// For a create request: this watch is one part (a *leg*) of a watcher that spans several cells, and isn't the
    /// first. Only the first leg counts as a watcher.
    #[prost(bool, tag = "104")]
    pub is_further_leg: bool,
    /// With `is_last`: only watchers that have `progress_notify` are eligible. This mark never leaves its node.
    #[prost(bool, tag = "105")]
    pub is_only_for_notified: bool,
    /// For a create request: the uses of the stream's token at the node that has sent it.
    #[prost(message, optional, tag = "106")]
    pub token_use: Option<TokenUse>,
}

impl WatchMarks {
    /// Reads the marks from an encoded request. If a client uses these field numbers for something else, the request is
    /// treated as unmarked.
    pub fn of(request: &[u8]) -> Self {
        prost::Message::decode(request).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tailwater_api::etcdserverpb as pb;
    use tailwater_api::etcdserverpb::watch_request::RequestUnion;

    use super::*;
    use crate::call::with_prefix;

    #[test]
    fn the_last_progress_request_is_an_ordinary_one_with_a_mark() {
        let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let marks = WatchMarks { is_last: true, ..WatchMarks::default() };
        let message = [pb::WatchRequest { request_union }.encode_to_vec(), marks.encode_to_vec()].concat();
        assert_eq!(with_prefix(&message), LAST_PROGRESS_REQUEST);
        assert_eq!(WatchMarks::of(&message), marks);
        let limit = WatchMarks { is_only_for_notified: true, ..WatchMarks::default() };
        assert_eq!(with_prefix(&[message, limit.encode_to_vec()].concat()), LAST_NOTIFY_REQUEST);
    }
}
