//! The stand-in for the scheduler, the kubelet, the volumes and the name server.
//!
//! A pod is a process with the user, the variables and the mounts of its manifest, in a network
//! namespace of its own. Each new pod gets a new IP address. A volume is a directory that is named
//! after the id of its claim, so a new claim is empty.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use raft_rocks_server::testing::{command, exchange};
use raft_rocks_testkit::Signal;
use raft_rocks_testkit::cluster::Program;
use serde_json::{Value, json};

use crate::control_plane::{
    CORE, Family, endpoints, get, image, items, list, pause, request, socket, text,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two starts of a container that exits.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);
/// The default of a probe's `failureThreshold`.
const FAILURES_MAX: u32 = 3;

/// The name of the annotation with which a test switches the machine of a pod off.
pub const DOWN: &str = "machine-is-down";

/// Runs all pods until `stop` is set.
pub fn run(dir: &Path, family: Family, stop: &AtomicBool) {
    let mut seen_ids = BTreeSet::new();

    thread::scope(|scope| {
        while !stop.load(Ordering::Relaxed) {
            for object in list(&format!("{CORE}/pods")) {
                if seen_ids.insert(text(&object["metadata"]["uid"]).to_owned()) {
                    let pod = Pod::new(dir, object, family, seen_ids.len() + 1);
                    scope.spawn(move || pod.run(stop));
                }
            }

            publish_names(dir);
            update_secrets(dir);
            pause(POLL_INTERVAL);
        }
    });
}

/// Writes the names of the headless Service to the file that is mounted as `/etc/hosts`.
fn publish_names(dir: &Path) {
    let mut hosts = "127.0.0.1 localhost\n".to_owned();
    for (pod, ip) in endpoints("db") {
        hosts += &format!("{ip} {pod}.db\n");
    }

    // A mount does not follow a renamed file, and a reader must not find it truncated.
    let mut file = fs::File::options().write(true).open(dir.join("hosts"));
    let padded = format!("{hosts:1024}");
    file.as_mut().unwrap().write_all(padded.as_bytes()).unwrap();
}

/// Writes the files of each Secret whose version is new.
fn update_secrets(dir: &Path) {
    for secret in list(&format!("{CORE}/secrets")) {
        let metadata = &secret["metadata"];
        let folder = dir.join("secrets").join(text(&metadata["name"]));
        let marker = folder.join(format!(".{}", text(&metadata["resourceVersion"])));
        if marker.exists() {
            continue;
        }

        let mut script = format!("mkdir -p {0}; cd {0}\n", folder.display());
        for (name, data) in secret["data"].as_object().unwrap() {
            script += &format!("echo {} | base64 -d > {name}\n", text(data));
        }
        shell(&format!("{script}touch {}", marker.display()));
    }
}

struct Pod<'a> {
    dir: &'a Path,
    object: Value,
    name: String,
    /// The name of its network namespace, and of its end of the bridge.
    network: String,
    ip: String,
    interface_address: String,
}

impl<'a> Pod<'a> {
    fn new(dir: &'a Path, object: Value, family: Family, serial_number: usize) -> Self {
        Pod {
            dir,
            name: text(&object["metadata"]["name"]).to_owned(),
            network: format!("pod{serial_number}"),
            ip: family.ip(serial_number),
            interface_address: family.interface_address(serial_number),
            object,
        }
    }

    fn run(&self, stop: &AtomicBool) {
        let mounts = loop {
            if self.current(stop).is_none() {
                return;
            }
            match self.mounts() {
                Some(mounts) => break mounts,
                None => pause(POLL_INTERVAL),
            }
        };

        let binding = json!({ "metadata": { "name": self.name }, "target": { "name": "machine" } });
        request("POST", &format!("{}/binding", self.path()), &binding);

        let Pod {
            network,
            interface_address,
            ..
        } = self;
        shell(&format!(
            "ip netns add {network}
             ip link add {network} master pods up type veth peer name eth0 netns {network}
             ip -n {network} address add {interface_address} dev eth0
             ip -n {network} link set eth0 up
             ip -n {network} link set lo up"
        ));
        self.supervise(&self.entry_script(&mounts), stop);
        shell(&format!(
            "ip link delete {network}; ip netns delete {network}"
        ));

        let uid = &self.object["metadata"]["uid"];
        let deletion = json!({ "gracePeriodSeconds": 0, "preconditions": { "uid": uid } });
        request("DELETE", &self.path(), &deletion);
    }

    /// Starts, restarts and probes the container until the pod is deleted, and then stops it.
    fn supervise(&self, entry_script: &str, stop: &AtomicBool) {
        let mut container = Container::new(self, entry_script);
        let mut reported = Value::Null;

        while let Some(current) = self.current(stop) {
            let is_down = !current["metadata"]["annotations"][DOWN].is_null();
            let (phase, is_ready) = container.step(is_down);

            let ready =
                json!({ "type": "Ready", "status": if is_ready { "True" } else { "False" } });
            let status = json!({ "status": {
                "phase": phase,
                "conditions": [ready],
                "podIP": self.ip,
                "podIPs": [{ "ip": self.ip }],
            }});
            if status != reported {
                request("PATCH", &format!("{}/status", self.path()), &status);
                reported = status;
            }
            pause(POLL_INTERVAL);
        }
        container.terminate();
    }

    fn path(&self) -> String {
        format!("{CORE}/pods/{}", self.name)
    }

    /// Returns the pod's object, unless it is being deleted or the test has ended.
    fn current(&self, stop: &AtomicBool) -> Option<Value> {
        let object = get(&self.path())?;
        let metadata = &object["metadata"];

        let is_alive = metadata["uid"] == self.object["metadata"]["uid"]
            && metadata["deletionTimestamp"].is_null();
        (is_alive && !stop.load(Ordering::Relaxed)).then_some(object)
    }

    fn container(&self) -> &Value {
        &self.object["spec"]["containers"][0]
    }

    /// Returns the directory of each mount path, or `None` while a claim or a Secret is missing.
    fn mounts(&self) -> Option<BTreeMap<&str, PathBuf>> {
        let mut mounts = BTreeMap::new();
        for mount in items(&self.container()["volumeMounts"]) {
            let mut volumes = items(&self.object["spec"]["volumes"]).iter();
            let volume = volumes.find(|volume| volume["name"] == mount["name"])?;
            mounts.insert(text(&mount["mountPath"]), self.directory_of(volume)?);
        }
        Some(mounts)
    }

    fn directory_of(&self, volume: &Value) -> Option<PathBuf> {
        if let Some(secret) = volume["secret"]["secretName"].as_str() {
            let directory = self.dir.join("secrets").join(secret);
            return directory.exists().then_some(directory);
        }

        let name = text(&volume["persistentVolumeClaim"]["claimName"]);
        let claim = get(&format!("{CORE}/persistentvolumeclaims/{name}"))?;
        let metadata = &claim["metadata"];
        if !metadata["deletionTimestamp"].is_null() {
            return None;
        }

        let directory = self.dir.join("volumes").join(text(&metadata["uid"]));
        let group = &self.object["spec"]["securityContext"]["fsGroup"];
        shell(&format!(
            "install -d -m 2770 -g {group} {}",
            directory.display()
        ));
        Some(directory)
    }

    /// Returns the container's variables, with their references to earlier ones resolved.
    fn variables(&self) -> Vec<(&str, String)> {
        let index = &self.object["metadata"]["labels"]["apps.kubernetes.io/pod-index"];
        let mut variables: Vec<(&str, String)> = Vec::new();

        for variable in items(&self.container()["env"]) {
            let source = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                None => &variable["value"],
                Some("metadata.labels['apps.kubernetes.io/pod-index']") => index,
                Some(field) => panic!("the stand-in does not know {field}"),
            };

            let mut value = text(source).to_owned();
            for (name, earlier) in &variables {
                value = value.replace(&format!("$({name})"), earlier);
            }
            variables.push((text(&variable["name"]), value));
        }
        variables
    }

    /// Returns a shell script that runs its arguments in the container.
    fn entry_script(&self, mounts: &BTreeMap<&str, PathBuf>) -> String {
        let mut mounts = mounts.clone();
        mounts.insert("/mnt/bin", image().to_owned());
        if let Some(libraries) = std::env::var_os("ROCKSDB_LIB_DIR") {
            mounts.insert("/mnt/lib", libraries.into());
        }

        let mut inner = "mount -t tmpfs -o mode=755 tmpfs /mnt\n".to_owned();
        for (path, directory) in mounts {
            inner += &format!(
                "mkdir {path}; mount --bind {} {path}\n",
                directory.display()
            );
        }

        let context = &self.object["spec"]["securityContext"];
        inner += &format!(
            "cd /; exec setpriv --reuid {} --regid {} --groups {} env -i",
            context["runAsUser"], context["runAsGroup"], context["fsGroup"]
        );
        inner += " PATH=/mnt/bin:/usr/bin:/bin LD_LIBRARY_PATH=/mnt/lib";
        for (name, value) in self.variables() {
            inner += &format!(" {name}=\"{value}\"");
        }

        let network = &self.network;
        format!("exec ip netns exec {network} sh -ec '{inner} \"$@\"' sh \"$@\"")
    }
}

/// The only container of a pod.
struct Container<'a> {
    pod: &'a Pod<'a>,
    entry_script: &'a str,
    process: Option<Program>,
    next_start: Instant,
    next_probe: Instant,
    failed_probes: u32,
    has_succeeded: bool,
}

impl<'a> Container<'a> {
    fn new(pod: &'a Pod<'a>, entry_script: &'a str) -> Self {
        Container {
            pod,
            entry_script,
            process: None,
            next_start: Instant::now(),
            next_probe: Instant::now(),
            failed_probes: FAILURES_MAX,
            has_succeeded: false,
        }
    }

    /// Does what is due, and returns the pod's phase and whether it is ready.
    fn step(&mut self, is_down: bool) -> (&'static str, bool) {
        let exit = self.process.as_ref().and_then(Program::exit_status);
        if exit.is_some() || is_down {
            self.remove_process();
        }

        let is_job = self.pod.object["spec"]["restartPolicy"] == "OnFailure";
        self.has_succeeded |= is_job && exit.is_some_and(|status| status.success());
        if self.has_succeeded {
            return ("Succeeded", false);
        }

        if self.process.is_some() {
            self.probe();
        } else if !is_down && Instant::now() >= self.next_start {
            self.start();
        }
        ("Running", self.failed_probes < FAILURES_MAX)
    }

    fn start(&mut self) {
        let mut shell = command("sh");
        shell.args(["-c", self.entry_script, "sh"]);
        shell.args(items(&self.pod.container()["command"]).iter().map(text));

        self.process = Some(Program::start_alone(&mut shell, self.file_in("logs")).unwrap());
        self.next_start = Instant::now() + RESTART_INTERVAL;
        fs::write(self.file_in("running"), self.entry_script).unwrap();
    }

    fn probe(&mut self) {
        let probe = &self.pod.container()["readinessProbe"];
        if probe.is_null() || Instant::now() < self.next_probe {
            return;
        }
        self.next_probe += Duration::from_secs(probe["periodSeconds"].as_u64().unwrap());

        let port = serde_json::from_value(probe["httpGet"]["port"].clone()).unwrap();
        let address = socket(&self.pod.ip, port).to_string();
        let request = format!("GET {} HTTP/1.0\r\n\r\n", text(&probe["httpGet"]["path"]));
        match exchange(&address, request.as_bytes()) {
            Some(response) if response.starts_with("HTTP/1.0 200") => self.failed_probes = 0,
            _ => self.failed_probes += 1,
        }
    }

    fn terminate(&mut self) {
        if let Some(process) = &self.process
            && process.signal(Signal::SIGTERM).is_ok()
        {
            process.wait();
        }
        self.remove_process();
    }

    /// Kills the process if it still runs.
    fn remove_process(&mut self) {
        if self.process.take().is_some() {
            fs::remove_file(self.file_in("running")).unwrap();
        }
        self.failed_probes = FAILURES_MAX;
    }

    fn file_in(&self, folder: &str) -> PathBuf {
        self.pod.dir.join(folder).join(&self.pod.name)
    }
}

fn shell(script: &str) {
    let status = command("sh").args(["-ec", script]).status();
    assert!(status.unwrap().success(), "{script}");
}
