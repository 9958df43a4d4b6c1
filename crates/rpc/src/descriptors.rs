//! The descriptors of all protocols, for code that accesses a message's fields by name.

use std::sync::LazyLock;

use prost::Message as _;
use prost_reflect::DescriptorPool;
use prost_reflect::prost_types::FileDescriptorSet;

/// Loaded on first use, which most nodes never reach, and kept from then on.
pub static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut files = FileDescriptorSet::decode(tailwater_api::DESCRIPTORS).expect("the build has written it");
    // Comments and line numbers would take most of the pool's memory.
    for file in &mut files.file {
        file.source_code_info = None;
    }
    DescriptorPool::from_file_descriptor_set(files).expect("the build has checked the files")
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_has_the_whole_files_but_no_comments() {
        let whole = DescriptorPool::decode(tailwater_api::DESCRIPTORS).expect("descriptors");
        let mut expected: Vec<_> = whole.file_descriptor_protos().cloned().collect();
        for file in &mut expected {
            file.source_code_info = None;
        }
        assert!(DESCRIPTORS.file_descriptor_protos().eq(&expected));
    }
}
