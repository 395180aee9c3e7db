//! Compiles `fsync.c`, which makes sled's flush a real fsync on Linux.

use std::env;

fn main() -> Result<(), env::VarError> {
    println!("cargo:rerun-if-changed=fsync.c");
    if env::var("CARGO_CFG_TARGET_OS")? == "linux" {
        cc::Build::new()
            .std("gnu23")
            .file("fsync.c")
            .define("_GNU_SOURCE", None)
            .cargo_metadata(false)
            .compile("bbq_fsync");
        println!("cargo:rustc-link-search=native={}", env::var("OUT_DIR")?);
        // Without `whole-archive` the linker would resolve the symbol to the C library's function.
        println!("cargo:rustc-link-lib=static:+whole-archive=bbq_fsync");
    }
    Ok(())
}
