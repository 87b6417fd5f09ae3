//! The program of `examples/replicated_map.rs`.

#[path = "../../../examples/replicated_map.rs"]
mod example;

use example::main;
