//! The real programs of Kubernetes, in a network without any other machine.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use raft_rocks_server::testing::{command, exchange};
use raft_rocks_testkit::{Process, until_blocking};
use serde_json::{Value, json};

pub const CORE: &str = "/api/v1/namespaces/default";
pub const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// The address of `kubectl proxy`, which serves the API without TLS.
const PROXY: &str = "127.0.0.1:8001";
const CONTROLLERS: &str =
    "statefulset,job,disruption,endpointslice,garbagecollector,pvc-protection";

/// Prepares the network, the names, the credentials and the commands of an operator.
const SETUP: &str = r#"
    [ "$(ip -o link | wc -l)" = 1 ] || { echo "run make kubernetes"; exit 1; }
    ip link set lo up
    ip link add pods address 02:00:00:00:00:01 type bridge
    ip address add $MACHINE_ADDRESS dev pods
    ip link set pods up
    mkdir -p /run/netns bin logs running volumes secrets
    mount -t tmpfs tmpfs /run/netns

    echo 'hosts: files' > nsswitch.conf
    echo 127.0.0.1 localhost > hosts
    mount --bind hosts /etc/hosts
    mount --bind nsswitch.conf /etc/nsswitch.conf

    ln -s "$REPOSITORY/deploy" deploy
    ln -s "$REPOSITORY/apps/server/tests/kubernetes/kubectl" "$IMAGE/raft-rocks-ctl" bin
    openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
    token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" > tokens
    kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test
"#;

/// The only IP family of the pods and the Services.
#[derive(Clone, Copy)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    /// Returns the IP address of a host in the network of the pods. The machine is host 1.
    pub fn ip(self, host: usize) -> String {
        match self {
            Family::V4 => format!("10.0.0.{host}"),
            Family::V6 => format!("fd00::{host}"),
        }
    }

    /// Returns the arguments of `ip address add` for a host.
    pub fn interface_address(self, host: usize) -> String {
        match self {
            Family::V4 => format!("{}/16", self.ip(host)),
            Family::V6 => format!("{}/64 nodad", self.ip(host)),
        }
    }

    fn service_range(self) -> &'static str {
        match self {
            Family::V4 => "10.1.0.0/24",
            Family::V6 => "fd01::/120",
        }
    }
}

pub fn socket(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), port)
}

/// An API server with its etcd and its controllers.
pub struct ControlPlane {
    pub dir: PathBuf,
    processes: Vec<Process>,
}

impl ControlPlane {
    pub fn start(dir: &Path, family: Family) -> Self {
        let mut plane = ControlPlane {
            dir: dir.to_owned(),
            processes: Vec::new(),
        };
        let address = family.interface_address(1);
        plane.run(&format!("MACHINE_ADDRESS='{address}'{SETUP}"));

        plane.spawn("etcd", "--data-dir etcd --unsafe-no-fsync");
        let flags = format!(
            "--etcd-servers http://127.0.0.1:2379 --cert-dir api --token-auth-file tokens \
             --bind-address 127.0.0.1 --advertise-address {} --endpoint-reconciler-type none \
             --service-cluster-ip-range {} --service-account-issuer test \
             --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
             --disable-admission-plugins ServiceAccount",
            family.ip(1),
            family.service_range()
        );
        plane.spawn("kube-apiserver", &flags);
        plane.spawn("kubectl", "proxy");
        until_blocking("the API server", || get("/api/v1/namespaces/default"));

        let flags = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0";
        let flags = format!("{flags} --controllers {CONTROLLERS}");
        plane.spawn("kube-controller-manager", &flags);

        let machine = json!({ "metadata": { "name": "machine" } });
        request("POST", "/api/v1/nodes", &machine).unwrap();
        plane
    }

    fn spawn(&mut self, program: &str, flags: &str) {
        let script = format!("exec $KUBERNETES_PROGRAMS/{program} {flags} > logs/{program} 2>&1");
        let process = Process::start(&mut self.shell(&script));
        self.processes.push(process.unwrap());
    }

    /// Runs commands as an operator would, and returns their output. All must succeed.
    pub fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        let errors = String::from_utf8_lossy(&output.stderr);
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();

        assert!(output.status.success(), "{script}\n{printed}{errors}");
        printed
    }

    /// Runs commands that must fail, and returns their errors.
    pub fn refusal(&self, script: &str) -> String {
        let output = self.try_run(script);
        assert!(!output.status.success(), "{script}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    fn try_run(&self, script: &str) -> Output {
        let ctl = r#"ctl() { kubectl exec "db-${ASK:-1}" -- raft-rocks-ctl "$@"; }"#;
        self.shell(&format!("{ctl}\n{script}")).output().unwrap()
    }

    fn shell(&self, script: &str) -> Command {
        let path = std::env::var("PATH").unwrap();
        let mut shell = command("sh");
        shell.args(["-ec", script]).current_dir(&self.dir);

        shell.env("PATH", format!("{}/bin:{path}", self.dir.display()));
        shell.env("KUBECONFIG", self.dir.join("kubeconfig"));
        shell.env("KUBECACHEDIR", self.dir.join("cache"));
        shell.env("KUBELET_DIR", &self.dir);
        shell.env("REPOSITORY", concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
        shell.env("IMAGE", image());
        shell
    }
}

/// Returns the directory with the server and the tool, which stands in for every image.
pub fn image() -> &'static Path {
    let server = Path::new(env!("CARGO_BIN_EXE_raft-rocks-server"));
    server.parent().unwrap()
}

/// Returns an object of the API, or `None` if it does not exist.
pub fn get(path: &str) -> Option<Value> {
    request("GET", path, &Value::Null)
}

pub fn list(path: &str) -> Vec<Value> {
    let mut list = get(path).unwrap_or_default();
    serde_json::from_value(list["items"].take()).unwrap_or_default()
}

/// Calls the API, and returns the response to a successful call.
pub fn request(method: &str, path: &str, body: &Value) -> Option<Value> {
    let content_type = match method {
        "PATCH" => "application/merge-patch+json",
        _ => "application/json",
    };
    let body = body.to_string();
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: {content_type}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );

    let response = exchange(PROXY, request.as_bytes())?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    if !head.starts_with("HTTP/1.0 2") {
        return None;
    }
    serde_json::from_str(body).ok()
}

/// Returns the ready endpoints of a Service, as pairs of a pod's name and its IP address.
pub fn endpoints(service: &str) -> Vec<(String, String)> {
    let path = format!("{SLICES}?labelSelector=kubernetes.io/service-name={service}");
    let mut ready = Vec::new();

    for slice in list(&path) {
        for endpoint in items(&slice["endpoints"]) {
            if endpoint["conditions"]["ready"] == true {
                let pod = text(&endpoint["targetRef"]["name"]);
                ready.push((pod.to_owned(), text(&endpoint["addresses"][0]).to_owned()));
            }
        }
    }
    ready
}

#[expect(clippy::disallowed_methods, reason = "the pace of a poll or a client")]
pub fn pause(time: Duration) {
    std::thread::sleep(time);
}

/// Returns a string of an object, or an empty one if it is missing.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns a list of an object, or an empty one if it is missing.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
