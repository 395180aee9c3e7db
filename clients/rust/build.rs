//! Compiles the protobuf API into client stubs, and into server stubs for the tests' fake server.

use std::{env, fs, path::PathBuf};

const FILES: [&str; 5] = [
    "bbq/v1/message.proto",
    "bbq/v1/queue.proto",
    "bbq/v1/queue_service.proto",
    "bbq/v1/admin_service.proto",
    "bbq/v1/cluster_service.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    let descriptors = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);

    // tonic's stubs do not expose `idempotency_level`, so list the idempotent methods for the retry policy.
    let services = descriptors.file.iter().flat_map(|file| &file.service);
    let methods = services.flat_map(|service| &service.method);
    let repeatable = methods
        .filter(|method| {
            method.options.as_ref().is_some_and(|options| options.idempotency_level() as i32 != 0)
        })
        .map(|method| format!("{:?}", snake_case(method.name())))
        .collect::<Vec<_>>();
    fs::write(out.join("repeatable.rs"), format!("[{}]", repeatable.join(", ")))?;

    tonic_prost_build::configure()
        .build_server(false)
        .build_transport(false)
        .codec_path("bbq_http3::codec::SizedCodec")
        .bytes(".bbq.v1")
        .compile_fds(descriptors.clone())?;

    let server = out.join("server");
    fs::create_dir_all(&server)?;
    tonic_prost_build::configure()
        .build_client(false)
        .extern_path(".bbq.v1", "::bbq_client::proto")
        .out_dir(server)
        .compile_fds(descriptors)?;
    Ok(())
}

/// The name of an RPC's method in the generated stubs.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
