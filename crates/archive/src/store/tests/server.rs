//! A server on the loopback interface that plays a store, a token service or a proxy.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_tls::{Door, ServerTls, Stream, TlsConfig, self_signed};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

/// Speaks HTTP with and without TLS, until the test ends. It serves a tunnel itself, under the name `store.invalid`.
pub(super) struct Server {
    pub(super) address: String,
    pub(super) ca_file: PathBuf,
    pub(super) requests: Arc<Mutex<Vec<String>>>,
    _folder: TempDir,
}

impl Server {
    /// `serve` gets the text of a request, and returns an [`answer`].
    pub(super) async fn start(serve: impl Fn(&str) -> String + Send + 'static) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let names = ["127.0.0.1".into(), "store.invalid".into()];
        let (ca_file, key) = self_signed(folder.path(), &names, 1).expect("a certificate");
        let tls = TlsConfig { cert_file: Some(ca_file.clone()), key_file: Some(key), ..TlsConfig::default() };
        let door = Door::either(ServerTls::new(&tls).expect("TLS"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let (address, requests) = (listener.local_addr().expect("an address"), Arc::new(Mutex::new(Vec::new())));
        let seen = requests.clone();
        tokio::spawn(async move {
            while let Ok((mut socket, remote)) = listener.accept().await {
                while let Ok(mut accepted) = door.accept(socket, remote).await {
                    let Some(request) = read(&mut accepted.stream).await else { break };
                    seen.lock().push(request.clone());
                    let answer = serve(&request);
                    accepted.stream.write_all(answer.as_bytes()).await.expect("sent");
                    accepted.stream.flush().await.expect("sent");
                    match accepted.stream {
                        Stream::Plain(tunnel) if request.starts_with("CONNECT") => socket = tunnel,
                        _ => break,
                    }
                }
            }
        });
        Self { address: address.to_string(), ca_file, requests, _folder: folder }
    }

    pub(super) fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}", self.address)
    }
}

/// `headers` are lines that each end with CRLF.
pub(super) fn answer(status: u16, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} -\r\nconnection: close\r\netag: 1\r\ncontent-length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

async fn read(stream: &mut Stream) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?.into());
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.ok()?;
    Some(head + &String::from_utf8_lossy(&body))
}
