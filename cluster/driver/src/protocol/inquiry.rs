//! The question to other hosts which cluster they have for a group, and their answers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::{Membership, NodeId, NodeInfo, NodeNumber, RequestKey, bounded};

/// Asks a host for its cluster. The answer repeats the question.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// The sender's start, and its round of questions.
    pub round: RequestKey,
    /// The receiver's address in the sender's configuration, which may be an alias.
    pub address: String,
}

/// The state of a group on a host. A host that neither runs nor starts the group does not answer,
/// and neither does one that is about to replace its node in a known cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The host has no record of a cluster.
    Empty {
        /// The host's future node, with the durable id of its store.
        node: NodeInfo,
        /// The level that the host supports.
        level: u32,
        /// The numbers in its list of members, ascending; none if it only joins.
        #[serde(deserialize_with = "bounded")]
        numbers: Vec<NodeNumber>,
    },
    /// The host runs a node.
    Node {
        /// The members of its cluster.
        membership: Membership,
        /// Whether these are the initial members instead of the latest ones.
        is_initial: bool,
    },
}

/// The senders and their latest answers, by the address in the question.
pub(crate) type Answers = BTreeMap<String, (NodeId, Answer)>;

/// The answers that one start of a node has collected.
///
/// Invariants:
/// 1. `answers` were given after the current round began, and `earlier` ones before.
/// 2. Only the `addresses` have answers.
#[derive(Debug, Default)]
pub(crate) struct Inquiry {
    pub addresses: BTreeSet<String>,
    pub answers: Answers,
    /// The answers of the previous round.
    pub earlier: Answers,
    round: RequestKey,
    /// The last round of the creating host in which this one has answered.
    creator_round: Option<RequestKey>,
}

impl Inquiry {
    pub(crate) fn new(incarnation: u64, addresses: BTreeSet<String>) -> Self {
        Inquiry {
            addresses,
            round: RequestKey {
                incarnation,
                counter: 0,
            },
            ..Inquiry::default()
        }
    }

    /// Returns the questions of this round, which can be repeated.
    pub(crate) fn questions(&self) -> Vec<Question> {
        let question = |address: &String| Question {
            round: self.round,
            address: address.clone(),
        };
        self.addresses.iter().map(question).collect()
    }

    /// Keeps an answer, unless it belongs to another round.
    pub(crate) fn receive(&mut self, from: NodeId, question: Question, answer: Answer) {
        if question.round == self.round && self.addresses.contains(&question.address) {
            self.answers.insert(question.address, (from, answer));
        }
    }

    pub(crate) fn next_round(&mut self) {
        self.round.counter += 1;
        self.earlier = std::mem::take(&mut self.answers);
    }

    /// Notes that this host tells the creating host that it is empty. An answer that is still on
    /// its way may describe a cluster that was lost with the creator's previous store.
    pub(crate) fn answer_creator(&mut self, question: &Question) {
        if self.creator_round != Some(question.round) {
            self.creator_round = Some(question.round);
            self.next_round();
        }
    }

    /// Returns the address, the id and the cluster of each node that has answered.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&String, NodeId, &Membership)> + Clone {
        self.answers
            .iter()
            .filter_map(|(address, (from, answer))| match answer {
                Answer::Node { membership, .. } => Some((address, *from, membership)),
                Answer::Empty { .. } => None,
            })
    }
}
