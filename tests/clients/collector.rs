//! A collector of OpenTelemetry that keeps what it gets.

use std::net::SocketAddr;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use crate::support::within;

pub struct Collector {
    pub address: SocketAddr,
    coming: mpsc::UnboundedReceiver<Span>,
    spans: Vec<Span>,
    serving: AbortHandle,
}

struct Taking(mpsc::UnboundedSender<Span>);

#[tonic::async_trait]
impl TraceService for Taking {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let resources = request.into_inner().resource_spans;
        let scopes = resources.into_iter().flat_map(|resource| resource.scope_spans);
        for span in scopes.flat_map(|scope| scope.spans) {
            let _ = self.0.send(span);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (taken, coming) = mpsc::unbounded_channel();
        let server = tonic::transport::Server::builder().add_service(TraceServiceServer::new(Taking(taken)));
        let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Self { address, coming, spans: Vec::new(), serving: serving.abort_handle() }
    }

    /// The first span with this name, once it is there.
    pub async fn span(&mut self, name: &str) -> Span {
        within(name, async {
            loop {
                if let Some(span) = self.spans.iter().find(|span| span.name == name) {
                    return span.clone();
                }
                self.spans.push(self.coming.recv().await.unwrap());
            }
        })
        .await
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.serving.abort();
    }
}
