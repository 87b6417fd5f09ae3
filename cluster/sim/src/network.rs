//! The simulated network, which decides the fate of each packet. It connects hosts: nodes with the
//! same number are on the same one.

use std::collections::{HashMap, HashSet};

use raft::eraftpb::{Message, MessageType};

use crate::ids::host_of;

/// A point in simulated time, or a duration, in microseconds.
pub(crate) type Time = u64;
pub(crate) const MILLISECOND: Time = 1_000;

/// Returns the address of a host after so many moves.
pub(crate) fn address_of(host: u64, moves: u64) -> String {
    format!("host-{host}-{moves}")
}

/// Returns the number of the host with this address.
pub(crate) fn host_at(address: &str) -> u64 {
    let number = address.split('-').nth(1);
    number.and_then(|number| number.parse().ok()).unwrap_or(0)
}

pub(crate) struct Network {
    /// Cut links, by direction.
    cut: HashSet<(u64, u64)>,
    /// The lost messages per thousand.
    pub lost_per_mille: u32,
    /// The additionally lost votes and vote requests per thousand, so that elections fail halfway.
    pub votes_lost_per_mille: u32,
    pub duplicated_per_mille: u32,
    pub reordered_per_mille: u32,
    pub delay_max: Time,
    last_arrival: HashMap<(u64, u64), Time>,
}

/// The fate of a message.
#[derive(Default)]
pub(crate) struct Fate {
    /// When the message arrives: never if it is lost, and twice if it is duplicated.
    pub arrivals: Vec<Time>,
    /// The names of the faults that hit the message, for the counts.
    pub counted: Vec<&'static str>,
}

impl Network {
    pub(crate) fn new(rng: &mut fastrand::Rng) -> Self {
        Network {
            cut: HashSet::new(),
            lost_per_mille: rng.u32(0..30),
            votes_lost_per_mille: *rng.choice(&[0, 0, 200, 500]).unwrap_or(&0),
            duplicated_per_mille: rng.u32(0..20),
            reordered_per_mille: rng.u32(0..50),
            delay_max: rng.u64(1..10) * MILLISECOND,
            last_arrival: HashMap::new(),
        }
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.lost_per_mille = 0;
        self.votes_lost_per_mille = 0;
        self.delay_max = 2 * MILLISECOND;
    }

    pub(crate) fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((host_of(from), host_of(to)));
    }

    pub(crate) fn reconnect(&mut self) {
        self.cut.clear();
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(host_of(from), host_of(to)))
    }

    /// Decides the fate of a packet with these raft messages.
    pub(crate) fn send(
        &mut self,
        rng: &mut fastrand::Rng,
        now: Time,
        (from, to): (u64, u64),
        messages: &[Message],
    ) -> Fate {
        let mut fate = Fate::default();
        if messages.iter().any(is_vote_or_vote_request)
            && rng.u32(0..1000) < self.votes_lost_per_mille
        {
            fate.counted.push("vote lost");
            return fate;
        }
        if self.is_cut(from, to) {
            fate.counted.push("message cut off");
            return fate;
        }
        if rng.u32(0..1000) < self.lost_per_mille {
            fate.counted.push("message lost");
            return fate;
        }

        let mut arrival = now + rng.u64(100..=self.delay_max.max(101));
        if rng.u32(0..1000) < self.reordered_per_mille {
            // It may overtake earlier messages, or be overtaken.
            fate.counted.push("message reordered");
            arrival += rng.u64(0..4 * self.delay_max);
        } else {
            let last = self.last_arrival.entry((from, to)).or_default();
            arrival = arrival.max(*last + 1);
            *last = arrival;
        }
        fate.arrivals.push(arrival);

        if rng.u32(0..1000) < self.duplicated_per_mille {
            fate.counted.push("message duplicated");
            fate.arrivals.push(arrival + rng.u64(0..8 * self.delay_max));
        }
        fate
    }
}

fn is_vote_or_vote_request(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgRequestVote | MessageType::MsgRequestVoteResponse
    )
}
