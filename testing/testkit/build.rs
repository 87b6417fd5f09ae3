//! Builds nothing. It only names the build dependencies, which Cargo.toml explains, so that cargo
//! does not report them as unused.

use {bitflags as _, itertools as _, regex_automata as _, syn as _};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
