//! The program of `make nemesis`.

#[cfg(target_os = "linux")]
raft_rocks_testkit::private_mounts!();

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    raft_rocks_nemesis::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> anyhow::Result<()> {
    anyhow::bail!("the nemesis runs only on Linux")
}
