//! Tests in separate processes.

use std::process::Command;

/// Returns the name of the calling test, as `--exact` takes it.
macro_rules! test_name {
    () => {{
        // The type name of this function is `<crate>::<modules>::<test>::here`.
        fn here() {}
        let path = std::any::type_name_of_val(&here);
        let (_, path) = path.split_once("::").unwrap();
        path.strip_suffix("::here").unwrap()
    }};
}
pub(crate) use test_name;

/// Returns the command that runs a single test of this program.
pub fn test_process(name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", name, "--nocapture"]);
    command
}
