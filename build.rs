//! Generates tonic's service traits from `proto/`, which `src/service` implements.
//!
//! The messages are generated in `crates/api`, because the SQS endpoint and the web page use them too.

const SERVICES: [&str; 3] =
    ["bbq/v1/queue_service.proto", "bbq/v1/admin_service.proto", "bbq/v1/cluster_service.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    tonic_prost_build::configure()
        .build_client(false)
        .extern_path(".bbq.v1", "::bbq_api::proto")
        .codec_path("::bbq_api::codec::BoundedCodec")
        .compile_fds(protox::compile(SERVICES, ["proto"])?)?;

    // KEDA defines this service, so it is not a part of BBQ's API.
    println!("cargo:rerun-if-changed=src/service/autoscaler/autoscaler.proto");
    let scaler = protox::compile(["autoscaler.proto"], ["src/service/autoscaler"])?;
    tonic_prost_build::configure().build_client(false).compile_fds(scaler)?;
    Ok(())
}
