//! Orders of questions and answers that are too rare for a test with threads.

use super::*;
use crate::node::member_list::MemberList;
use crate::protocol::Question;

struct Host {
    context: StartContext,
    inquiry: Inquiry,
}

/// An answer on its way.
type Reply = (NodeId, Question, Answer);

impl Host {
    /// Returns host `number` of `count`, with an empty store whose id repeats the byte `store`. The
    /// address of a host is its number.
    fn new(number: u64, count: u64, store: u8) -> Self {
        let members = MemberList::new((1..=count).map(|n| (n, n.to_string()))).unwrap();
        let mut own = NodeInfo::new(number, number.to_string());
        own.store_id = vec![store; 16];
        let context = StartContext {
            origin: Origin::Members(NodeNumber(number), members),
            stored: None,
            recorded: Recorded::Nothing,
            address: own.address.clone(),
            seeds: Vec::new(),
            level: 0,
            new_node: Some(own),
            new_cluster_id: [store; 16],
        };
        let inquiry = Inquiry::new(store.into(), context.other_hosts().into_keys().collect());
        Host { context, inquiry }
    }

    /// Sends this host's question to `other`, and returns the answer without delivering it.
    fn ask(&self, other: &mut Host) -> Reply {
        let node = other.context.new_node.clone().unwrap();
        let mut questions = self.inquiry.questions().into_iter();
        let question = questions.find(|to| to.address == node.address).unwrap();
        let is_creator = self.context.address == "1";
        if is_creator {
            other.inquiry.answer_creator(&question);
        }

        let id = node.id;
        let answer = match &other.context.stored {
            None => Answer::Empty {
                node,
                level: other.context.level,
                numbers: other.context.initial_numbers(),
            },
            Some(stored) => Answer::Node {
                membership: stored.first_membership(),
                is_initial: true,
            },
        };
        (id, question, answer)
    }

    /// Delivers an answer, and takes the next step of the start.
    fn receive(&mut self, (from, question, answer): Reply) -> Step {
        self.inquiry.receive(from, question, answer);
        let step = decide(&self.context, &self.inquiry).unwrap();
        match &step {
            Step::Confirm => self.inquiry.next_round(),
            Step::Become(identity) => self.context.stored = Some(identity.clone()),
            _ => {}
        }
        step
    }

    /// Asks these hosts in turn, and returns the last step.
    fn ask_all(&mut self, others: &mut [Host]) -> Step {
        let mut last_step = None;
        for other in others {
            let reply = self.ask(other);
            last_step = Some(self.receive(reply));
        }
        last_step.unwrap()
    }

    /// Runs the two rounds of questions after which this host has created a cluster.
    fn create(&mut self, others: &mut [Host]) {
        self.ask_all(others);
        self.ask_all(others);
        assert!(self.context.stored.is_some());
    }
}

/// Returns the hosts 1 to `N` of one list. The store id of each host is its number.
fn hosts<const N: usize>() -> [Host; N] {
    std::array::from_fn(|at| Host::new(at as u64 + 1, N as u64, at as u8 + 1))
}

/// Asserts that the step is a wait, and returns the awaited hosts with the reasons.
fn expect_wait(step: Step) -> String {
    match step {
        Step::Wait(hosts) => hosts.join(", "),
        step => panic!("{step:?}"),
    }
}

#[test]
fn only_the_first_host_creates_and_only_with_all_answers() {
    let [mut first, mut others @ ..] = hosts::<3>();
    assert_eq!(
        expect_wait(first.ask_all(&mut others[..1])),
        "node 3 at 3 (no answer)"
    );

    let [mut second, third] = others;
    assert!(expect_wait(second.ask_all(&mut [first, third])).starts_with("node 1 at 1 (creates"));
}

#[test]
fn late_answer_does_not_revive_a_lost_cluster() {
    let [mut first, mut others @ ..] = hosts::<3>();
    first.create(&mut others);
    let late = others[0].ask(&mut first);

    // Host 1 loses its store, and creates another cluster before its answer arrives.
    Host::new(1, 3, 11).create(&mut others);

    expect_wait(others[0].receive(late));
}

#[test]
fn cluster_that_spreads_during_a_round_is_found() {
    let [mut first, mut others @ ..] = hosts::<5>();
    first.create(&mut others);
    let (second, rest) = others.split_at_mut(1);
    second[0].ask_all(&mut [first]);

    // Host 1 loses its store when only host 2 knows the cluster, and finds hosts 3 to 5 empty.
    let mut first = Host::new(1, 5, 11);
    first.ask_all(rest);

    // These hosts then learn of the cluster from host 2.
    for host in &mut *rest {
        assert!(matches!(host.ask_all(second), Step::Become(_)));
    }

    // Host 2 loses its store too, so all answers of this round are "empty". The second round finds
    // the cluster.
    first.ask_all(&mut [Host::new(2, 5, 12)]);
    assert!(matches!(first.ask_all(rest), Step::Join { .. }));
}

/// The address of host 1 leads to another cluster, whose node 3 is elsewhere. Host 2 keeps waiting,
/// both before and after its own host 3 has answered.
#[test]
fn single_foreign_host_is_not_joined() {
    let [mut foreign, mut others @ ..] = hosts::<3>();
    foreign.create(&mut others);
    foreign.context.stored.as_mut().unwrap().members[2].address = "elsewhere".to_owned();

    let mut second = Host::new(2, 3, 12);
    expect_wait(second.ask_all(&mut [foreign]));
    expect_wait(second.ask_all(&mut [Host::new(3, 3, 13)]));
}

#[test]
fn hosts_with_different_lists_or_numbers_create_nothing() {
    let [mut first, mut second] = hosts();
    let step = first.ask_all(&mut [Host::new(2, 3, 2)]);
    assert!(expect_wait(step).contains("lists the members [1, 2, 3]"));

    second.context.new_node.as_mut().unwrap().id = NodeId(1);
    assert!(expect_wait(first.ask_all(&mut [second])).contains("answers as node 1"));
}

#[test]
fn hosts_that_bootstrap_with_each_other_as_seeds_create_nothing() {
    let [mut first, second] = hosts().map(|mut host| {
        host.context.origin = Origin::Bootstrap(NodeId(1));
        host.context.seeds = vec!["1".to_owned(), "2".to_owned()];
        host
    });
    assert!(expect_wait(first.ask_all(&mut [second])).contains("may create a cluster too"));
}

#[test]
fn initial_members_begin_at_their_common_level() {
    let [mut first, mut others @ ..] = hosts::<3>();
    first.context.level = 3;
    others[0].context.level = 2;
    others[1].context.level = 1;

    first.create(&mut others);
    let step = others[0].ask_all(&mut [first]);
    assert!(matches!(step, Step::Become(Identity { level: 1, .. })));
}

/// Regression: the other hosts took the creator's id and stopped, so the cluster never had a
/// leader.
#[test]
fn hosts_with_copies_of_one_store_create_nothing() {
    let same_store = 7;
    let step = Host::new(1, 2, same_store).ask_all(&mut [Host::new(2, 2, same_store)]);
    assert!(expect_wait(step).contains("a copy"));
}

/// Regression: the start failed if the leader was elected just before the end of an attempt.
#[test]
fn host_at_a_new_address_gives_up_only_at_the_second_refusal() {
    let [mut first, mut others @ ..] = hosts::<2>();
    first.create(&mut others);
    let mut second = Host::new(2, 2, 12);
    second.context.address = "elsewhere".to_owned();
    second.ask_all(&mut [first]);

    let error = StartError::Join(MembershipError::StoreMismatch(NodeId(2)).into());
    let asks = |was_refused| asks_again(&error, was_refused, &second.context, &second.inquiry);
    assert!(asks(false), "the first refusal");
    assert!(!asks(true), "the second refusal");
}
