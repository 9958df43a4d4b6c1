//! Azurite, Microsoft's emulator of Azure Storage, on the loopback interface. tests/install/azurite/install.sh installs it.

use std::path::Path;
use std::process::Stdio;

use anyhow::ensure;
use http::{Method, Request};
use http_body_util::{BodyExt as _, Full};
use tailwater_testkit::{Process, free_port, until};
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::s3::{BUCKET, forward};

/// The only storage account.
pub const ACCOUNT: &str = "test";
/// Its key: "test" in Base64.
pub const KEY: &str = "dGVzdA==";
/// A shared access signature for the whole account, made with [`KEY`].
pub const SAS: &str =
    "sv=2019-12-12&ss=b&srt=sco&sp=rwdlc&se=2100-01-01&sig=H7yM75NYO1u9sHvZ961GmK%2BhwDz5di4%2BCAJbzSezJNg%3D";

/// The server, which ends when this is dropped.
#[derive(Debug)]
pub struct Azurite {
    port: u16,
    _server: Process,
    _folder: TempDir,
}

impl Azurite {
    /// Starts `program`, which is `azurite-blob`, and creates the container [`BUCKET`].
    ///
    /// # Errors
    /// When the program can't be started, or refuses the container.
    pub async fn start(program: &Path) -> anyhow::Result<Self> {
        let (port, folder, mut command) = (free_port(), tempfile::tempdir()?, tailwater_testkit::command(program));
        command.args(["--disableTelemetry", "--inMemoryPersistence", "--silent"]).current_dir(&folder);
        command.args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string()]);
        command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"));
        let server = Process::spawn(command.stdout(Stdio::null()))?;
        until("Azurite listens", async || TcpStream::connect(("127.0.0.1", port)).await.is_ok()).await;
        let azurite = Self { port, _server: server, _folder: folder };
        azurite.ask(Method::PUT, "restype=container").await?;
        Ok(azurite)
    }

    /// Returns the value for `--archive-endpoint`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/{ACCOUNT}", self.port)
    }

    /// Returns the names of the blobs, in order.
    ///
    /// # Errors
    /// When the server fails.
    pub async fn names(&self) -> anyhow::Result<Vec<String>> {
        let page = self.ask(Method::GET, "restype=container&comp=list").await?;
        Ok(page.split("<Name>").skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.into())).collect())
    }

    async fn ask(&self, method: Method, query: &str) -> anyhow::Result<String> {
        let request = Request::builder().method(method).uri(format!("/{ACCOUNT}/{BUCKET}?{query}&{SAS}"));
        let answer = forward(self.port, request.header("host", "127.0.0.1").body(Full::default())?).await?;
        ensure!(answer.status().is_success(), "{answer:?}");
        Ok(String::from_utf8(answer.collect().await?.to_bytes().into())?)
    }
}
