//! Stands in for the `protobuf-build` crate in the build script of `raft-proto`, by a `[patch]` in the root
//! manifest.
//!
//! The original runs `protoc`. It bundles none for Apple silicon and accepts only the obsolete version 3 from
//! the `PATH`, so BBQ would not build there. This crate has the few methods that `raft-proto` calls, and runs
//! the same code generator behind a parser that is written in Rust.

use std::path::PathBuf;
use std::{env, fs, io};

use protobuf_codegen_pure::Codegen;

/// The only file in `raft-proto`'s directory of `.proto` files, and the name of its module.
const MODULE: &str = "eraftpb";

/// The function with which generated code reads an enum. It turns an unknown value into the default one.
const LENIENT_ENUM_READER: &str = "::protobuf::rt::read_proto3_enum_with_unknown_fields_into";

/// Its replacement. As with the original crate, a message or entry of an unknown type fails to parse.
const STRICT_ENUM_READER: &str = "
fn read_known_enum<E: ::protobuf::ProtobufEnum>(
    wire_type: ::protobuf::wire_format::WireType,
    input: &mut ::protobuf::CodedInputStream<'_>,
    field: &mut E,
    _field_number: u32,
    _unknown_fields: &mut ::protobuf::UnknownFields,
) -> ::protobuf::ProtobufResult<()> {
    if wire_type != ::protobuf::wire_format::WireTypeVarint {
        return Err(::protobuf::rt::unexpected_wire_type(wire_type));
    }
    *field = input.read_enum()?;
    Ok(())
}
";

/// Writes `$OUT_DIR/protos/mod.rs`, which `raft-proto` includes.
#[derive(Debug, Default)]
pub struct Builder {
    proto_directory: PathBuf,
    includes: Vec<String>,
}

impl Builder {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the directory of `eraftpb.proto`.
    pub fn search_dir_for_protos(&mut self, directory: &str) -> &mut Self {
        self.proto_directory = directory.into();
        self
    }

    /// Sets the directories in which imports are looked up.
    pub fn includes(&mut self, directories: &[String]) -> &mut Self {
        self.includes = directories.to_vec();
        self
    }

    /// Does nothing, because the parser has Google's files and `rustproto.proto` built in.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// # Panics
    /// If it runs outside a build script, or cannot read or write a file.
    pub fn generate(&self) {
        self.try_generate().expect("cannot generate the messages of raft-proto");
    }

    fn try_generate(&self) -> io::Result<()> {
        let out = PathBuf::from(env::var("OUT_DIR").map_err(io::Error::other)?).join("protos");
        fs::create_dir_all(&out)?;
        let input = self.proto_directory.join(MODULE).with_extension("proto");
        Codegen::new().out_dir(&out).includes(&self.includes).input(input).run()?;

        let generated = out.join(MODULE).with_extension("rs");
        let code = fs::read_to_string(&generated)?;
        if !code.contains(LENIENT_ENUM_READER) {
            return Err(io::Error::other("the generated code reads enums in an unexpected way"));
        }
        fs::write(generated, code.replace(LENIENT_ENUM_READER, "super::read_known_enum"))?;
        fs::write(out.join("mod.rs"), format!("pub mod {MODULE};\n{STRICT_ENUM_READER}"))
    }
}
