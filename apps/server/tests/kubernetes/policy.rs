//! The pods that the NetworkPolicy selects.
//!
//! The API server evaluates its selectors. Nothing enforces it, which takes a network plugin.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::control_plane::{CORE, get, items, list, text};

const POLICY: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/db";

/// Returns the names of the pods to which the policy applies.
pub fn protected_pods() -> BTreeSet<String> {
    let spec = &get(POLICY).unwrap()["spec"];
    assert_eq!(items(&spec["policyTypes"]), ["Ingress"]);
    selected(&format!("{CORE}/pods"), &spec["podSelector"])
}

/// Returns the names of the pods, in all namespaces, that may connect to `port`.
pub fn admitted_pods(port: u16) -> BTreeSet<String> {
    let policy = get(POLICY).unwrap();
    let mut admitted = BTreeSet::new();

    for rule in items(&policy["spec"]["ingress"]) {
        let ports = items(&rule["ports"]);
        let sources = items(&rule["from"]);
        assert!(
            !ports.is_empty() && !sources.is_empty(),
            "open to all: {rule}"
        );

        if ports.iter().any(|listed| listed["port"] == port) {
            admitted.extend(sources.iter().flat_map(pods_of));
        }
    }
    admitted
}

fn pods_of(source: &Value) -> BTreeSet<String> {
    assert!(source["ipBlock"].is_null(), "{source}");
    let namespaces = match &source["namespaceSelector"] {
        Value::Null => BTreeSet::from(["default".to_owned()]),
        selector => selected("/api/v1/namespaces", selector),
    };

    let paths = namespaces
        .iter()
        .map(|name| format!("/api/v1/namespaces/{name}/pods"));
    BTreeSet::from_iter(paths.flat_map(|path| selected(&path, &source["podSelector"])))
}

/// Returns the names of the objects at `path` that match a selector.
fn selected(path: &str, selector: &Value) -> BTreeSet<String> {
    assert!(selector["matchExpressions"].is_null(), "{selector}");
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = Vec::from_iter(labels.map(|(name, value)| format!("{name}={}", text(value))));

    let objects = list(&format!("{path}?labelSelector={}", labels.join(",")));
    BTreeSet::from_iter(
        objects
            .iter()
            .map(|object| text(&object["metadata"]["name"]).to_owned()),
    )
}
