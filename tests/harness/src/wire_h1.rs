//! A client of HTTP/1.1 that, like most libraries, sends a whole request before it reads anything.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, Response};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::server::Server;
use crate::waiting::within;

/// A TLS connection without ALPN.
pub struct Http1(BufReader<TlsStream<TcpStream>>);

impl Http1 {
    /// Connects to `address`, and trusts the CA of `server`.
    pub async fn connect(server: &Server, address: SocketAddr) -> io::Result<Self> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(server.data().join("ca.pem")).unwrap()).unwrap();
        let builder = rustls::ClientConfig::builder_with_provider(bbq_http3::crypto_provider());
        let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let tls = within("a handshake", connector.connect("localhost".try_into().unwrap(), tcp)).await?;
        Ok(Self(BufReader::new(tls)))
    }

    pub async fn write(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.0.write_all(bytes.as_ref()).await?;
        self.0.flush().await
    }

    pub async fn send(&mut self, request: Request<&[u8]>) -> io::Result<Response<Vec<u8>>> {
        self.write(encode(&request)).await?;
        self.read().await
    }

    /// Reads the next response. Fails if the server closes the connection instead.
    pub async fn read(&mut self) -> io::Result<Response<Vec<u8>>> {
        let mut head = Response::builder().status(self.read_line().await?.split(' ').nth(1).unwrap());
        while let Some((name, value)) = self.read_line().await?.split_once(": ") {
            head = head.header(name, value);
        }
        let mut response = head.body(Vec::new()).unwrap();
        if let Some(length) = response.headers().get("content-length") {
            *response.body_mut() = self.read_bytes(length.to_str().unwrap().parse().unwrap()).await?;
        }
        while response.headers().contains_key("transfer-encoding") {
            let length = usize::from_str_radix(&self.read_line().await?, 16).unwrap();
            response.body_mut().append(&mut self.read_bytes(length).await?);
            self.read_line().await?;
            if length == 0 {
                break;
            }
        }
        Ok(response)
    }

    async fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match within("a line or the end of the connection", self.0.read_line(&mut line)).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(line.trim_end().to_owned()),
        }
    }

    async fn read_bytes(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        within("a body", self.0.read_exact(&mut bytes)).await?;
        Ok(bytes)
    }
}

/// A call of `method`, such as `QueueService/Publish`.
pub fn json_call<'a>(method: &str, token: &str, json: &'a str) -> Request<&'a [u8]> {
    let request = Request::post(format!("/bbq.v1.{method}")).header("content-type", "application/json");
    request.header("authorization", format!("Bearer {token}")).body(json.as_bytes()).unwrap()
}

/// The bytes of `request`, with a `content-length`.
pub fn encode(request: &Request<&[u8]>) -> Vec<u8> {
    let mut lines =
        vec![format!("{} {} HTTP/1.1\r\nhost: localhost", request.method(), request.uri().path())];
    lines
        .extend(request.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())));
    lines.push(format!("content-length: {}\r\n\r\n", request.body().len()));
    [lines.join("\r\n").as_bytes(), request.body()].concat()
}
