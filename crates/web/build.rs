//! Rebuilds the crate when a file is added to `web/`, whose files it embeds.

fn main() {
    println!("cargo:rerun-if-changed=../../web");
}
