//! Compiles `proto/` into the server's messages, and into the descriptor set for reflection. The root's
//! `build.rs` generates the service traits.
//!
//! The server decodes published messages one at a time and delivers them without decoding, so its stubs declare
//! the fields in `OPAQUE` as `bytes`. That is wire-compatible, because an embedded message is encoded like a
//! bytes field.

use std::path::PathBuf;
use std::{env, fs};

use prost::Message as _;
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};

const FILES: [&str; 5] = [
    "bbq/v1/message.proto",
    "bbq/v1/queue.proto",
    "bbq/v1/queue_service.proto",
    "bbq/v1/admin_service.proto",
    "bbq/v1/cluster_service.proto",
];

/// (message, field) pairs that the server keeps encoded.
const OPAQUE: [(&str, &str); 3] =
    [("PublishRequest", "messages"), ("Delivery", "message"), ("PeekedMessage", "message")];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../../proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let mut descriptors = protox::compile(FILES, ["../../proto"])?;
    remove_go_package(&mut descriptors);
    fs::write(out.join("bbq.bin"), descriptors.encode_to_vec())?;
    let mut stubs = opaque(descriptors);
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    tonic_prost_build::configure()
        .build_client(false)
        .build_server(false)
        .bytes(".bbq.v1")
        .btree_map(".bbq.v1.Message.attributes")
        .compile_fds_with_config(stubs.clone(), config)?;
    // `shape.rs` reads these descriptors, and has no use for the comments.
    for file in &mut stubs.file {
        file.source_code_info = None;
    }
    fs::write(out.join("stubs.bin"), stubs.encode_to_vec())?;
    Ok(())
}

/// `go_package` holds the repository's address. Without the option and its position in the source, the binary has
/// the same checksum wherever the repository is hosted.
fn remove_go_package(descriptors: &mut FileDescriptorSet) {
    /// The number of `FileDescriptorProto.options`.
    const OPTIONS: i32 = 8;
    for file in &mut descriptors.file {
        if let Some(options) = &mut file.options {
            options.go_package = None;
        }
        if let Some(source) = &mut file.source_code_info {
            source.location.retain(|location| location.path.first() != Some(&OPTIONS));
        }
    }
}

fn opaque(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for message in messages {
        let name = message.name().to_owned();
        for field in &mut message.field {
            if OPAQUE.contains(&(name.as_str(), field.name())) {
                field.set_type(Type::Bytes);
                field.type_name = None;
                // An empty message must still be sent, or clients would find the field unset.
                field.proto3_optional = Some(field.label() != Label::Repeated);
            }
        }
    }
    descriptors
}
