//! The descriptors of all protocols, for code that accesses a message's fields by name.

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

/// Loaded on first use, which most nodes never reach, and kept from then on.
pub static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("the build has written it"));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_has_no_comments() {
        assert!(DESCRIPTORS.get_service_by_name("etcdserverpb.KV").is_some());
        assert!(DESCRIPTORS.file_descriptor_protos().all(|file| file.source_code_info.is_none()));
    }
}
