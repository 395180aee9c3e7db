//! Generates the trait of `QueueService` for `clients/error_server.rs`, so that the tests need not link the server.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../../proto");
    tonic_prost_build::configure()
        .build_client(false)
        .extern_path(".bbq.v1", "::bbq_api::proto")
        .compile_fds(protox::compile(["bbq/v1/queue_service.proto"], ["../../proto"])?)?;
    Ok(())
}
