//! A relay that catches up from a log after a move has a table of cells from beyond its position.

use std::sync::Arc;

use tailwater_api::cells::{Cell, Table};
use tailwater_fanout::{Fanout, FanoutConfig};
use tailwater_model::{CellTable, Cursor, Fact, Position};
use tailwater_testkit::{PATIENCE, wait_until};

use crate::support::{World, config, start};

fn table(step: u64) -> Fact {
    let table = Table { cells: vec![Cell::default(); 2], step, ..Table::default() };
    Fact::Cells(Arc::new(CellTable::new(table).unwrap()))
}

/// Starts a relay, which then reads two frames with the table of step 4 from a log. Also returns its cursor before
/// those frames.
fn relay_in_catch_up(world: &Arc<World>, relay_bytes_max: usize) -> (Fanout, Cursor) {
    let relay = start(world, FanoutConfig { relay_bytes_max, ..config() });
    let end = || relay.source().transfer_begin().ok().map(|(end, _)| end);
    wait_until("the relay serves readers", || end().is_some());
    let before = end().unwrap();
    for key in ["a", "b"] {
        world.commit_as_read_from_log(&[(key.into(), Some(vec![1]))], vec![table(4)]);
    }
    wait_until("the relay has both frames", || end().unwrap().revision.0 == world.revision());
    (relay, before)
}

/// Without the table, the reader would send the deletes that clean up after a move to its watchers.
#[test]
fn a_reader_at_a_later_position_gets_the_table_with_the_events() {
    // Without room for frames, the relay reads the events from its history.
    for relay_bytes_max in [1 << 20, 0] {
        let (relay, before) = relay_in_catch_up(&World::new(), relay_bytes_max);
        // The reader's last source applied entries that made no revisions.
        let cursor = Cursor { position: Position(before.position.0 + 5), ..before };
        let frames = relay.source().follow(cursor, 1 << 20, PATIENCE).unwrap();
        assert_eq!(frames.iter().map(|frame| frame.events.len()).sum::<usize>(), 2);
        for frame in frames {
            assert_eq!(frame.facts, [table(4)], "with {relay_bytes_max} bytes for frames");
        }
        relay.stop();
    }
}

#[test]
fn earlier_tables_from_the_next_source_are_ignored() {
    let world = World::new();
    let (relay, _) = relay_in_catch_up(&world, 1 << 20);
    for (sent, kept) in [(2, 4), (5, 5)] {
        let before = relay.snapshot().cursor.position;
        world.tell(vec![table(sent)]);
        wait_until("the relay passes the table on", || relay.source().transfer_begin().unwrap().0.position > before);
        assert_eq!(relay.snapshot().cells.clone().map(Fact::Cells), Some(table(kept)));
        assert!(relay.source().transfer_begin().unwrap().1.contains(&table(kept)));
    }
    relay.stop();
}
