//! The demo passes its own checks.

#[test]
fn acknowledged_writes_survive_kills_and_a_join() {
    let mut demo = std::process::Command::new(env!("CARGO_BIN_EXE_raft-rocks-demo"));
    assert!(demo.arg("200").status().unwrap().success());
}
