//! Treats the input as patches to a valid file, so that short inputs reach deep into a decoder.

/// Size of one patch: a two-byte offset, an operation and an operand.
pub(crate) const PATCH_BYTES: usize = 4;

/// Returns a copy of `base` with `patches` applied.
pub(crate) fn patched(base: &[u8], patches: &[u8]) -> Vec<u8> {
    let mut bytes = base.to_vec();
    for patch in patches.as_chunks::<PATCH_BYTES>().0 {
        let at = usize::from(u16::from_le_bytes([patch[0], patch[1]]));
        let how = patch[2];
        let value = patch[3];
        if at >= bytes.len() {
            continue;
        }
        match how % 5 {
            0 => bytes[at] = value,
            1 => bytes[at] = bytes[at].wrapping_add(value),
            2 => bytes[at] ^= 1 << (value & 7),
            3 => {
                let end = bytes.len().min(at + usize::from(how / 5));
                bytes[at..end].fill(value);
            }
            _ => bytes.truncate(at),
        }
    }
    bytes
}
