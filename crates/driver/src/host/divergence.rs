//! Exchanges digests with the other members, and stops a node whose state has diverged.

use crate::apply::comparison::DigestReport;
use crate::apply::digest::Digest;
use crate::host::mailbox::Event;
use crate::host::raft_task::clock;
use crate::host::shared::Shared;
use crate::protocol::transport::Body;

impl Shared {
    /// Sends a digest of this node to the other members.
    pub(crate) fn report_digest(&self, digest: Digest) {
        let report = self.comparison.lock().add(digest);
        let own = self.network.id();
        for node in self.network.membership().nodes {
            if node.id != own {
                self.send_digest(node.id, report.clone());
            }
        }
    }

    /// Compares the digest of another node.
    pub(crate) fn compare_digest(&self, from: u64, report: &DigestReport) {
        if !self.network.is_member(from) {
            return;
        }
        let compared = self.comparison.lock().receive(from, report, clock());
        if compared.is_new {
            log::error!(
                "node {from} has applied other entries than this one before index {}, or with other results: \
                 the state of one of them is wrong",
                report.last() + 1
            );
        }
        if compared.has_diverged {
            self.mailbox.send(Event::Diverged(report.last()));
        }
        if let Some(response) = compared.response {
            self.send_digest(from, response);
        }
    }

    fn send_digest(&self, to: u64, report: DigestReport) {
        if let Some(node) = self.network.node(to) {
            // An interval whose digests are lost is not compared.
            let _ = self.network.send(&node, Body::Digest(report));
        }
    }
}
