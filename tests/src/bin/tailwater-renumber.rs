//! Runs a [`Renumbering`] proxy for the suites that aren't written in Rust.

use tailwater_tests::cells::Renumbering;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let [_, address, upstream, home_peer] = &std::env::args().collect::<Vec<_>>()[..] else {
        anyhow::bail!("usage: tailwater-renumber ADDRESS CLIENT_URL PEER_URL (the URLs of a member of the home)");
    };
    let _proxy = Renumbering::start(address, upstream, home_peer).await?;
    eprintln!("ready to serve client requests");
    std::future::pending().await
}
