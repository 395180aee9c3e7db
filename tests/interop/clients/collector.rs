//! An OpenTelemetry collector that keeps the spans it receives.

use std::net::SocketAddr;

use bbq_harness::within;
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

pub struct Collector {
    pub address: SocketAddr,
    incoming: mpsc::UnboundedReceiver<Span>,
    spans: Vec<Span>,
    task: AbortHandle,
}

struct SpanSink(mpsc::UnboundedSender<Span>);

#[tonic::async_trait]
impl TraceService for SpanSink {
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
        let (sender, incoming) = mpsc::unbounded_channel();
        let server =
            tonic::transport::Server::builder().add_service(TraceServiceServer::new(SpanSink(sender)));
        let task = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Self { address, incoming, spans: Vec::new(), task: task.abort_handle() }
    }

    /// Waits for the first span called `name`.
    pub async fn span(&mut self, name: &str) -> Span {
        within(name, async {
            loop {
                if let Some(span) = self.spans.iter().find(|span| span.name == name) {
                    return span.clone();
                }
                self.spans.push(self.incoming.recv().await.unwrap());
            }
        })
        .await
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.task.abort();
    }
}
