//! The load that this process reports to other nodes and in `/status`.

use bytes::Bytes;
use tailwater_fanout::Fanout;
use tailwater_model::NodeLoad;
use tailwater_report::metrics::process;

/// Maximum number of slow streams listed.
const SLOWEST_MAX: usize = 10;
/// Reported keys are truncated to this size, because clients control the key length.
const KEY_BYTES_MAX: usize = 256;

/// Returns the load of this process, including its fanout if it has one.
pub(crate) fn node_load(fanout: Option<&Fanout>) -> NodeLoad {
    let mut load = fanout.map(|fanout| fanout.load(SLOWEST_MAX)).unwrap_or_default();
    load.resident_bytes = process::resident_bytes();
    cut_keys(&mut load);
    load
}

fn cut_keys(load: &mut NodeLoad) {
    for key in load.slowest.iter_mut().flat_map(|stream| [&mut stream.range_start, &mut stream.range_end]) {
        *key = Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::SlowStream;

    use super::*;

    #[test]
    fn long_keys_of_slow_streams_are_cut() {
        let stream =
            |len| SlowStream { range_start: vec![b'a'; len].into(), range_end: "b".into(), ..Default::default() };
        let mut load = NodeLoad { slowest: vec![stream(1 << 20)], ..Default::default() };
        cut_keys(&mut load);
        assert_eq!(load.slowest, [stream(KEY_BYTES_MAX)]);
    }
}
