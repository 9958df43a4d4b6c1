use proptest::prelude::*;

use super::*;

fn key_value(number: usize, [version, create_revision, mod_revision, value]: [u8; 4]) -> KeyValue {
    KeyValue {
        key: format!("{number:04}").into(),
        version: version.into(),
        create_revision: create_revision.into(),
        mod_revision: mod_revision.into(),
        value: vec![value; 1000].into(),
        lease: 0,
    }
}

/// Does what etcd does: fetches, filters, sorts and cuts.
fn as_etcd(request: &RangeRequest, mut kvs: Vec<KeyValue>) -> (Vec<KeyValue>, bool) {
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let is_filtered = request.min_mod_revision != 0 || request.max_create_revision != 0;
    if limit > 0 && !is_filtered && request.sort_order() == SortOrder::None {
        kvs.truncate(limit + 1);
    }
    kvs.retain(|kv| kv.mod_revision >= request.min_mod_revision);
    kvs.retain(|kv| request.max_create_revision == 0 || kv.create_revision <= request.max_create_revision);
    kvs.sort_by(|one, other| {
        let order = match request.sort_target() {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => one.version.cmp(&other.version),
            SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => one.value.cmp(&other.value),
        };
        if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
    });
    let has_more = limit > 0 && kvs.len() > limit;
    if has_more {
        kvs.truncate(limit);
    }
    (kvs, has_more)
}

proptest! {
    #[test]
    fn batches_of_any_size_give_etcds_answer(
        fields in prop::collection::vec([1..9u8, 1..9u8, 1..9u8, 1..9u8], 0..200),
        (sort_order, sort_target, limit) in (0..3, 0..5, -1..30i64),
        (min_mod_revision, max_create_revision) in (prop_oneof![Just(0), 1..9i64], prop_oneof![Just(0), 1..9i64]),
        batch in 1..50usize,
    ) {
        let request =
            RangeRequest { sort_order, sort_target, limit, min_mod_revision, max_create_revision, ..Default::default() };
        let kvs: Vec<_> = fields.into_iter().enumerate().map(|(number, fields)| key_value(number, fields)).collect();
        let mut selector = Selector::new(Selection::of(&request), |kv: &KeyValue| kv.value.len());
        while selector.wanted() > 0 && selector.seen() < kvs.len() {
            selector.add(kvs.iter().skip(selector.seen()).take(batch.min(selector.wanted())).cloned().collect());
        }
        prop_assert_eq!(selector.finish(), as_etcd(&request, kvs));
    }
}

#[test]
fn with_a_limit_only_the_best_are_kept() {
    let selection = Selection { limit: 10, sort: Some((SortBy::Key, true)), ..Selection::default() };
    let mut selector = Selector::new(selection, |kv: &KeyValue| kv.value.len());
    for number in 0..5000 {
        selector.add(vec![key_value(number, [1; 4])]);
        assert!(selector.kept().1 < 2 * 10 * 1000 + GATHERED_BYTES_MIN);
    }
    assert_eq!(selector.finish().0[0].key, "4999");
}

#[test]
fn a_filtered_list_in_key_order_ends_once_it_is_full() {
    let selection = Selection { limit: 1, revision_bounds: (5, 0, 0, 0), ..Selection::default() };
    let mut selector = Selector::new(selection, |_: &KeyValue| 1);
    for (number, (mod_revision, wanted)) in [(4, usize::MAX), (5, usize::MAX), (6, 0)].into_iter().enumerate() {
        selector.add(vec![key_value(number, [1, 1, mod_revision, 1])]);
        assert_eq!(selector.wanted(), wanted);
    }
}
