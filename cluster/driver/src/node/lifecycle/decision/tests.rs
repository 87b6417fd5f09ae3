//! Orders of questions and answers that are too rare for a test with threads.

use super::*;
use crate::node::member_list::MemberList;
use crate::protocol::Question;

struct Host {
    facts: Facts,
    inquiry: Inquiry,
}

/// An answer on its way.
type Reply = (NodeId, Question, Answer);

impl Host {
    /// Returns host `number` of `count`, with an empty store.
    fn new(number: u64, count: u64, store: u8) -> Self {
        let members = MemberList::new((1..=count).map(|n| (n, n.to_string()))).unwrap();
        let mut own = NodeInfo::new(number, number.to_string());
        own.store_id = vec![store; 16];
        let facts = Facts {
            origin: Origin::Members(NodeNumber(number), members),
            stored: None,
            recorded: Recorded::Nothing,
            address: own.address.clone(),
            seeds: Vec::new(),
            level: 0,
            own: Some(own),
            new_cluster_id: [store; 16],
        };
        let inquiry = Inquiry::new(store.into(), facts.others().into_keys().collect());
        Host { facts, inquiry }
    }

    fn ask(&self, other: &mut Host) -> Reply {
        let node = other.facts.own.clone().unwrap();
        let mut questions = self.inquiry.questions().into_iter();
        let question = questions.find(|to| to.address == node.address).unwrap();
        if self.facts.address == "1" {
            other.inquiry.answer_creator(&question);
        }
        let (id, level, numbers) = (node.id, other.facts.level, other.facts.numbers());
        let answer = match &other.facts.stored {
            None => Answer::Empty {
                node,
                level,
                numbers,
            },
            Some(stored) => Answer::Node {
                membership: stored.first_membership(),
                is_initial: true,
            },
        };
        (id, question, answer)
    }

    fn receive(&mut self, (from, question, answer): Reply) -> Step {
        self.inquiry.receive(from, question, answer);
        let step = decide(&self.facts, &self.inquiry).unwrap();
        match &step {
            Step::Confirm => self.inquiry.next_round(),
            Step::Become(identity) => self.facts.stored = Some(identity.clone()),
            _ => {}
        }
        step
    }

    /// Asks these hosts in turn, and returns the last step.
    fn hear(&mut self, others: &mut [Host]) -> Step {
        let steps = others.iter_mut().map(|other| self.receive(self.ask(other)));
        Vec::from_iter(steps).pop().unwrap()
    }

    fn create(&mut self, others: &mut [Host]) {
        self.hear(others);
        self.hear(others);
        assert!(self.facts.stored.is_some());
    }
}

fn hosts<const N: usize>() -> [Host; N] {
    std::array::from_fn(|at| Host::new(at as u64 + 1, N as u64, at as u8 + 1))
}

fn awaited(step: Step) -> String {
    match step {
        Step::Wait(hosts) => hosts.join(", "),
        step => panic!("{step:?}"),
    }
}

#[test]
fn only_the_first_host_creates_and_only_with_all_answers() {
    let [mut first, mut others @ ..] = hosts::<3>();
    assert_eq!(
        awaited(first.hear(&mut others[..1])),
        "node 3 at 3 (no answer)"
    );
    let [mut second, third] = others;
    assert!(awaited(second.hear(&mut [first, third])).starts_with("node 1 at 1 (creates"));
}

#[test]
fn late_answer_does_not_revive_a_lost_cluster() {
    let [mut first, mut others @ ..] = hosts::<3>();
    first.create(&mut others);
    let late = others[0].ask(&mut first);
    Host::new(1, 3, 11).create(&mut others);
    awaited(others[0].receive(late));
}

#[test]
fn cluster_that_spreads_during_a_round_is_found() {
    let [mut first, mut others @ ..] = hosts::<5>();
    first.create(&mut others);
    let (second, rest) = others.split_at_mut(1);
    second[0].hear(&mut [first]);
    let mut first = Host::new(1, 5, 11);
    first.hear(rest);
    for host in &mut *rest {
        assert!(matches!(host.hear(second), Step::Become(_)));
    }
    first.hear(&mut [Host::new(2, 5, 12)]);
    assert!(matches!(first.hear(rest), Step::Join { .. }));
}

#[test]
fn single_foreign_host_is_not_joined() {
    let [mut foreign, mut others @ ..] = hosts::<3>();
    foreign.create(&mut others);
    foreign.facts.stored.as_mut().unwrap().members[2].address = "elsewhere".to_owned();
    let mut second = Host::new(2, 3, 12);
    awaited(second.hear(&mut [foreign]));
    awaited(second.hear(&mut [Host::new(3, 3, 13)]));
}

#[test]
fn hosts_with_different_lists_or_numbers_create_nothing() {
    let [mut first, mut second] = hosts();
    let step = first.hear(&mut [Host::new(2, 3, 2)]);
    assert!(awaited(step).contains("lists the members [1, 2, 3]"));
    second.facts.own.as_mut().unwrap().id = NodeId(1);
    assert!(awaited(first.hear(&mut [second])).contains("answers as node 1"));
}

#[test]
fn hosts_that_bootstrap_with_each_other_as_seeds_create_nothing() {
    let [mut first, second] = hosts().map(|mut host| {
        host.facts.origin = Origin::Bootstrap(NodeId(1));
        host.facts.seeds = vec!["1".to_owned(), "2".to_owned()];
        host
    });
    assert!(awaited(first.hear(&mut [second])).contains("may create a cluster too"));
}

#[test]
fn initial_members_begin_at_their_common_level() {
    let [mut first, mut others @ ..] = hosts::<3>();
    (
        first.facts.level,
        others[0].facts.level,
        others[1].facts.level,
    ) = (3, 2, 1);
    first.create(&mut others);
    let step = others[0].hear(&mut [first]);
    assert!(matches!(step, Step::Become(Identity { level: 1, .. })));
}

/// The other hosts took the creator's id, and stopped. The cluster never had a leader.
#[test]
fn hosts_with_copies_of_one_store_create_nothing() {
    let step = Host::new(1, 2, 7).hear(&mut [Host::new(2, 2, 7)]);
    assert!(awaited(step).contains("a copy"));
}

/// The start failed if the leader was elected just before the end of an attempt.
#[test]
fn host_at_a_new_address_gives_up_only_at_the_second_refusal() {
    let [mut first, mut others @ ..] = hosts::<2>();
    first.create(&mut others);
    let mut second = Host::new(2, 2, 12);
    second.facts.address = "elsewhere".to_owned();
    second.hear(&mut [first]);
    let error = StartError::Join(MembershipError::StoreMismatch(NodeId(2)).into());
    let asks = |was_refused| asks_again(&error, was_refused, &second.facts, &second.inquiry);
    assert_eq!([false, true].map(asks), [true, false]);
}
