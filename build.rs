//! Generates the stubs of KEDA's external scaler. `crates/api` generates those of BBQ's own services.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=src/service/autoscaler.proto");
    let scaler = protox::compile(["autoscaler.proto"], ["src/service"])?;
    tonic_prost_build::configure().build_client(false).compile_fds(scaler)?;
    Ok(())
}
