//! `make kubernetes`: the files in `deploy/kubernetes` and the commands of the runbook, under load.
//!
//! The API server, its controllers and `kubectl` are [real](control_plane). The rest is a
//! [stand-in](kubelet).
#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod control_plane;
mod kubelet;
mod load;
mod policy;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use std::{env, thread};

use raft_rocks_testkit::until_work_ends;
use serde_json::Value;

use control_plane::{CORE, ControlPlane, Family, endpoints, items, list, text};
use load::{Load, WRITERS, keys_at};

const SET: &str = "kubectl set env statefulset/db";

type Step = fn(&Operator);

const STEPS: [(&str, Step); 14] = [
    ("first start", Operator::first_start),
    ("selectors of the policy", Operator::check_policy),
    ("repeated job", Operator::repeat_job),
    ("update", Operator::update),
    (
        "update while a pod is down",
        Operator::update_with_a_pod_down,
    ),
    ("eviction", Operator::evict),
    ("renewed certificate", Operator::renew_certificate),
    ("replaced store", Operator::replace_store),
    ("lost volume", Operator::lose_volume),
    ("two lost volumes, forced cluster", Operator::force_cluster),
    ("scaling to 5", Operator::scale_up),
    ("scaling back to 3", Operator::scale_down),
    ("scaling to 0 and back", Operator::stop_and_start),
    ("restore of a backup", Operator::restore),
];

/// These steps make all kinds of connections, between pods whose addresses change.
const IPV6_STEPS: [(&str, Step); 3] = [
    ("first start with IPv6", Operator::first_start),
    ("update", Operator::update),
    ("lost volume", Operator::lose_volume),
];

/// The variable that gives a process of the test its IP family.
const FAMILY_VARIABLE: &str = "KUBERNETES_IP_FAMILY";

/// Each family needs new namespaces, so the test starts itself once for each.
#[test]
#[ignore = "make kubernetes runs it"]
fn runbook_loses_no_acknowledged_write() {
    match env::var(FAMILY_VARIABLE).as_deref() {
        Ok("4") => run(Family::V4, &STEPS),
        Ok("6") => run(Family::V6, &IPV6_STEPS),
        _ => {
            for family in ["4", "6"] {
                let status = Command::new("unshare")
                    .args(["--net", "--mount"])
                    .arg(env::current_exe().unwrap())
                    .args(["--ignored", "--nocapture"])
                    .env(FAMILY_VARIABLE, family)
                    .status();
                assert!(status.unwrap().success(), "IPv{family}");
            }
        }
    }
}

/// Takes the steps under load.
fn run(family: Family, steps: &[(&str, Step)]) {
    let dir = tempfile::tempdir().unwrap();
    let operator = Operator {
        plane: ControlPlane::start(dir.path(), family),
        load: Load::default(),
    };
    let stop = &AtomicBool::new(false);

    thread::scope(|scope| {
        scope.spawn(|| kubelet::run(dir.path(), family, stop));
        for writer in 0..WRITERS {
            let load = &operator.load;
            scope.spawn(move || load.write(writer, stop));
        }

        let result = catch_unwind(AssertUnwindSafe(|| operator.run_steps(steps)));
        if result.is_err() {
            eprintln!("{}", operator.plane.run("tail -n 15 logs/db-*"));
        }
        stop.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| resume_unwind(panic));
    });
}

struct Operator {
    plane: ControlPlane,
    load: Load,
}

impl Operator {
    fn run_steps(&self, steps: &[(&str, Step)]) {
        println!(
            "\n| step | time, s | longest pause, s | acknowledged keys |\n|---|---:|---:|---:|"
        );
        for (name, step) in steps {
            let start = Instant::now();
            step(self);

            let longest = self.load.longest_pause(start).as_secs_f64();
            let seconds = start.elapsed().as_secs();
            let keys = self.load.check();
            println!("| {name} | {seconds} | {longest:.2} | {keys} |");
        }
    }

    fn first_start(&self) {
        self.plane.run(
            "for n in 1 2 3 4 5; do raft-rocks-ctl certs --cluster db --dir certs --node $n; done
             raft-rocks-ctl certs --cluster db --dir certs --client
             deploy/kubernetes/secret.sh certs
             kubectl apply --validate=strict -f deploy/kubernetes/cluster.yaml",
        );
        assert!(self.run_init_job().contains("has created"));
        self.wait_for_voters(3);
    }

    /// The further pods never run, because their Secret is missing.
    fn check_policy(&self) {
        self.plane.run(
            r#"pod() { kubectl run "$1" --namespace "$2" --labels "$3" --image none --overrides \
                 '{"spec":{"containers":[{"name":"c","image":"none","volumeMounts":[{"name":"v","mountPath":"/v"}]}],
                   "volumes":[{"name":"v","secret":{"secretName":"missing"}}]}}'; }
             kubectl create namespace labelled
             kubectl create namespace other
             kubectl label namespace labelled db-client=true
             pod client default db-client=true
             pod stranger default app=web
             pod remote-client labelled db-client=true
             pod remote-stranger labelled app=db
             pod self-appointed other db-client=true"#,
        );
        let job = &list(&format!("{CORE}/pods?labelSelector=job-name=db-init"))[0];
        let clients = ["client", text(&job["metadata"]["name"]), "remote-client"];
        let members = ["db-1", "db-2", "db-3"];

        assert_eq!(Vec::from_iter(policy::protected_pods()), members);
        for port in [7481, 7483] {
            assert_eq!(Vec::from_iter(policy::admitted_pods(port)), clients);
        }

        let mut peers = [clients, members].concat();
        peers.sort_unstable();
        assert_eq!(Vec::from_iter(policy::admitted_pods(7482)), peers);
    }

    fn repeat_job(&self) {
        self.plane
            .run("kubectl delete job db-init; rm logs/db-init-*");
        assert!(self.run_init_job().contains("nothing has changed"));
    }

    fn update(&self) {
        let former_ids = pod_ids();
        self.plane.run("kubectl set image statefulset/db db=db:2");
        self.restart_all();

        assert!(pod_ids().iter().all(|id| !former_ids.contains(id)));
    }

    /// Pod 1 is the last one that a rolling update would reach. Its new pod is down too.
    fn update_with_a_pod_down(&self) {
        self.switch_off("db-1");
        let former_ids = pod_ids();
        self.plane.run("kubectl set image statefulset/db db=db:3");
        self.plane.run("kubectl set env statefulset/db HOLD=1");

        let refusal = self.plane.refusal("ASK=2; ctl ok-to-stop 3");
        assert!(refusal.contains("node 1"), "{refusal}");
        let refusal = self.plane.refusal(&eviction("db-3"));
        assert!(refusal.contains("disruption budget"), "{refusal}");
        self.plane
            .refusal("TIMEOUT=10 deploy/kubernetes/restart.sh");
        assert_eq!(pod_ids()[1..], former_ids[1..]);

        let report = "kubectl exec db-1 -- raft-rocks-ctl doctor /mnt/data/store
                      kubectl exec db-1 -- raft-rocks-ctl repair /mnt/data/store --yes";
        assert!(self.plane.run(report).contains("The store is sound"));
        self.plane.run("kubectl set env statefulset/db HOLD-");
        self.restart_all();
    }

    fn evict(&self) {
        let leader = &self.status()["node"]["leader"];
        let former_ids = pod_ids();

        self.plane.run(&eviction(&format!("db-{leader}")));
        until_work_ends("the deletion", || (pod_ids() != former_ids).then_some(()));
        self.wait_for_voters(3);
    }

    fn renew_certificate(&self) {
        self.plane.run(
            "rm certs/node-2.*
             raft-rocks-ctl certs --cluster db --dir certs --node 2
             deploy/kubernetes/secret.sh certs",
        );
        until_work_ends("the renewal", || {
            let log = self.plane.run("kubectl logs db-2");
            log.contains("uses its new certificates").then_some(())
        });
    }

    fn replace_store(&self) {
        self.plane.run("ctl ok-to-stop 2 --wait");
        self.hold(2);
        self.plane
            .run("kubectl exec -i db-2 -- mv -T /mnt/data/store /mnt/data/old-$(date +%s)");
        self.release(2);
        self.wait_for_voters(3);
    }

    fn lose_volume(&self) {
        self.switch_off("db-2");
        self.plane.run(
            "ctl ok-to-stop 2 --wait
             kubectl delete pvc data-db-2 --wait=false
             kubectl delete pod db-2",
        );
        self.wait_for_voters(3);
    }

    /// The survivor is pod 1, which a rolling update would never reach.
    fn force_cluster(&self) {
        let cluster = self.status()["cluster_id"].take();
        let last_read = Instant::now();
        keys_at(&ip_of("db-1"));

        self.plane.run(&format!(
            "kubectl annotate pods db-2 db-3 {}=true
             kubectl delete pvc data-db-2 data-db-3 --wait=false
             kubectl delete pods db-2 db-3",
            kubelet::DOWN
        ));
        self.plane
            .refusal("kubectl exec db-1 -- raft-rocks-ctl ok-to-stop");

        self.plane.run(&format!(
            "{SET} RAFT_ROCKS_FORCE_NEW_CLUSTER={}/1
             kubectl delete pods -l app=db",
            text(&cluster)
        ));
        self.wait_for_voters(3);
        self.plane
            .run(&format!("{SET} RAFT_ROCKS_FORCE_NEW_CLUSTER-"));

        let lost = self.load.accept_loss(&ip_of("db-1"), last_read);
        println!("| ({lost} keys had not reached the survivor) | | | |");
    }

    fn scale_up(&self) {
        self.plane.run("kubectl scale statefulset/db --replicas 5");
        self.wait_for_voters(5);
    }

    fn scale_down(&self) {
        self.plane.run(
            "ctl remove 5
             ctl remove 4
             kubectl scale statefulset/db --replicas 3
             kubectl delete pvc data-db-4 data-db-5",
        );
        self.wait_for_voters(3);
        self.plane.run("ctl remove 4; ctl ok-to-stop 1");
    }

    fn stop_and_start(&self) {
        self.plane.run(
            "kubectl scale statefulset/db --replicas 0
             kubectl wait pods -l app=db --for delete --timeout 2m
             kubectl scale statefulset/db --replicas 3",
        );
        self.wait_for_voters(3);
    }

    /// All volumes are lost after the backup.
    fn restore(&self) {
        let backup_time = Instant::now();
        self.plane.run(
            "raft-rocks-ctl fetch-backup --node db-2.db:7482 backup \
                 --tls-ca certs/ca.pem --tls-cert certs/client.pem --tls-key certs/client.key
             kubectl delete pvc -l app=db --wait=false
             kubectl delete pods -l app=db",
        );
        self.hold(1);

        let advice = self.plane.run(
            "kubectl exec -i db-1 -- mv -T /mnt/data/store /mnt/data/old-$(date +%s) || true
             tar -c backup | kubectl exec -i db-1 -- tar -x -C /mnt/data
             kubectl exec -i db-1 -- raft-rocks-ctl restore /mnt/data/backup /mnt/data/store
             kubectl exec -i db-1 -- raft-rocks-ctl doctor /mnt/data/store",
        );
        let (_, value) = advice.split_once("belongs to the cluster ").unwrap();
        let (cluster, _) = value.split_once('.').unwrap();

        self.plane
            .run(&format!("{SET} RAFT_ROCKS_FORCE_NEW_CLUSTER={cluster}/1"));
        self.release(1);
        self.wait_for_voters(3);

        let lost = self.load.accept_loss(&ip_of("db-1"), backup_time);
        println!("| ({lost} keys were written after the backup) | | | |");
    }

    /// Takes the runbook's step "stop".
    fn hold(&self, number: u64) {
        self.plane.run(&format!(
            "{SET} HOLD={number}
             kubectl delete pod db-{number} --ignore-not-found
             kubectl wait pod db-{number} --for create
             kubectl wait pod db-{number} --for 'jsonpath={{.status.phase}}=Running'"
        ));
    }

    /// Takes the runbook's steps "start" and "wait".
    fn release(&self, number: u64) {
        self.plane.run(&format!(
            "{SET} HOLD-
             kubectl delete pod db-{number}
             kubectl wait pod db-{number} --for create
             kubectl wait pod db-{number} --for condition=Ready --timeout 10m"
        ));
    }

    /// Runs the job, and returns its output.
    fn run_init_job(&self) -> String {
        self.plane.run(
            "kubectl apply --validate=strict -f deploy/kubernetes/init.yaml
             kubectl wait job/db-init --for condition=Complete --timeout 5m
             cat logs/db-init-*",
        )
    }

    /// Runs the loop for updates without its pause, because nothing caches the names here.
    fn restart_all(&self) {
        self.plane.run("PAUSE=0 deploy/kubernetes/restart.sh");
        self.wait_for_voters(3);
    }

    /// Kills the process of a pod, and keeps it from restarting.
    fn switch_off(&self, pod: &str) {
        self.plane.run(&format!(
            "kubectl annotate pod {pod} {}=true
             kubectl wait pod {pod} --for condition=Ready=False",
            kubelet::DOWN
        ));
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.plane.run("ctl status --json")).unwrap()
    }

    /// Waits until this many pods exist and are ready, and asserts that they are the voters.
    fn wait_for_voters(&self, count: usize) {
        until_work_ends("ready pods", || {
            let is_ready = endpoints("db-clients").len() == count && pod_ids().len() == count;
            is_ready.then_some(())
        });

        let status = self.status();
        let members = items(&status["members"]);
        assert_eq!(members.len(), count, "{status}");
        assert!(
            members.iter().all(|member| member["voter"] == true),
            "{status}"
        );
    }
}

/// Returns the ids of the StatefulSet's pods, in the order of their names.
fn pod_ids() -> Vec<String> {
    let pods = list(&format!("{CORE}/pods?labelSelector=app=db"));
    Vec::from_iter(
        pods.iter()
            .map(|pod| text(&pod["metadata"]["uid"]).to_owned()),
    )
}

fn ip_of(pod: &str) -> String {
    let mut named = endpoints("db").into_iter();
    named.find(|(name, _)| name == pod).unwrap().1
}

/// Returns the command that evicts a pod, as the drain of its machine does.
fn eviction(pod: &str) -> String {
    let body =
        format!(r#"{{"apiVersion":"policy/v1","kind":"Eviction","metadata":{{"name":"{pod}"}}}}"#);
    format!("echo '{body}' | kubectl create --raw {CORE}/pods/{pod}/eviction -f -")
}
