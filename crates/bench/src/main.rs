//! The `tailwater-bench` program. The crate's library has the implementation.

#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
async fn main() -> anyhow::Result<()> {
    tailwater_bench::main().await
}
