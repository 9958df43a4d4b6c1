//! Finds the ranges that a call reads, so that it can be routed to a replica that holds them.

use bytes::Bytes;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_model::KeyRange;
use tailwater_rpc::call::{Decoded, decode};
use tailwater_rpc::methods::{Audited, Method};
use tailwater_rpc::status::Fault;
use tailwater_service::txn::{self, returns_list, values_max};

/// The routing requirements of a call that sends a single request message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The replica must hold all of these ranges.
    pub(super) ranges: Vec<KeyRange>,
    /// Whether the message shows that the call is read-only.
    pub(super) is_read: bool,
    /// Whether the call reads or writes keys, and its response contains at most one value.
    pub(super) is_small: bool,
}

impl Wanted {
    /// Returns the requirements of a call for which only the ranges are known.
    pub(super) fn reading(ranges: &[KeyRange]) -> Self {
        Self { ranges: ranges.to_vec(), is_read: !ranges.is_empty(), is_small: false }
    }
}

/// Finds the routing requirements. A txn that writes has none, because it is evaluated on the leader.
///
/// # Errors
/// Fails if the message is not a valid request for the method.
pub(super) fn ranges(method: Method, message: &Bytes, decoded: Decoded) -> Result<Wanted, Fault> {
    let request = match (decoded, method) {
        (Decoded::Nothing, Method::Range | Method::RangeStream) => Decoded::Range(decode(message.clone())?),
        (Decoded::Nothing, Method::Txn) => Decoded::of(method, message)?,
        (decoded, _) => decoded,
    };
    let is_small = match &request {
        Decoded::Range(range) => range.range_end.is_empty() || range.count_only || range.limit == 1,
        Decoded::Txn(txn) => values_max(txn) <= 1,
        _ if method == Method::DeleteRange => !returns_list(&decode(message.clone())?),
        _ => method == Method::Put,
    };
    match request {
        Decoded::Range(request) => {
            Ok(Wanted { ranges: vec![KeyRange::from_etcd(request.key, request.range_end)], is_read: true, is_small })
        }
        Decoded::Txn(request) if txn::is_read_only(&request) => {
            let compared = request.compare.into_iter().map(|compare| (compare.key, compare.range_end));
            let ops = request.success.into_iter().chain(request.failure);
            let read = ops.filter_map(|op| match op.request {
                Some(Request::RequestRange(range)) => Some((range.key, range.range_end)),
                _ => None,
            });
            let ranges = compared.chain(read).map(|(key, end)| KeyRange::from_etcd(key, end)).collect();
            Ok(Wanted { ranges, is_read: true, is_small })
        }
        _ => {
            let is_read = message.is_empty() && method.audited() == Audited::AsAdminUnlessEmpty;
            Ok(Wanted { is_read, is_small, ..Wanted::default() })
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use tailwater_api::etcdserverpb as pb;

    use super::*;

    fn wanted(method: Method, message: &impl Message) -> Wanted {
        ranges(method, &message.encode_to_vec().into(), Decoded::Nothing).expect("decodes")
    }

    #[test]
    fn a_read_only_txn_needs_all_its_ranges_and_a_write_needs_none() {
        let range = |key: &'static str| pb::RequestOp {
            request: Some(Request::RequestRange(pb::RangeRequest { key: key.into(), ..Default::default() })),
        };
        let put = pb::RequestOp { request: Some(Request::RequestPut(pb::PutRequest::default())) };
        let compare = pb::Compare { key: "c".into(), range_end: "d".into(), ..Default::default() };
        let mut txn = pb::TxnRequest { compare: vec![compare], success: vec![range("s")], failure: vec![range("f")] };
        let expected = [KeyRange::Span("c".into(), "d".into()), KeyRange::Key("s".into()), KeyRange::Key("f".into())];
        assert_eq!(wanted(Method::Txn, &txn), Wanted { ranges: expected.into(), is_read: true, is_small: true });
        txn.failure.push(put);
        assert_eq!(wanted(Method::Txn, &txn), Wanted { is_small: true, ..Wanted::default() });
        assert_eq!(wanted(Method::Put, &pb::PutRequest::default()), Wanted { is_small: true, ..Wanted::default() });
    }
}
