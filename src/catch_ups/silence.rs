//! The time for which a leader waits for a follower that does not respond.

/// What a leader knows of a silent follower's restore of a snapshot, which can take long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restoring {
    /// The follower has no whole snapshot. Only a leader that sends the chunks itself knows that.
    No,
    /// The leader knows of no snapshot that the follower would be restoring, but can be wrong.
    Unlikely,
    /// The follower was sent a snapshot, and has acknowledged nothing after it.
    Likely,
}

/// The silence of one follower, and the limit at which its leader stops keeping entries for it.
///
/// [`CatchUps`](crate::CatchUps) applies this rule for you. Use it in a loop that knows more about
/// its transfers than raft-rs does. The limits are in election timeouts:
///
/// | restoring | first limit | after each return that was too late |
/// |---|---|---|
/// | `No` | 16 | the same |
/// | `Unlikely` | 16 | twice as much |
/// | `Likely` | 128 | twice as much |
///
/// ```
/// use raft_rocks::{Restoring, Silence};
///
/// let election_ticks = 10;
/// let mut silence = Silence::default();
/// (0..16 * election_ticks).for_each(|_| silence.tick(election_ticks));
/// assert!(silence.is_too_long(Restoring::No));
/// assert!(!silence.is_too_long(Restoring::Likely));
///
/// silence.record_late_return(Restoring::Unlikely);
/// assert_eq!(silence.elections_max(Restoring::Likely), 256);
/// assert_eq!(silence.elections_max(Restoring::No), 16);
/// ```
#[derive(Clone, Debug)]
pub struct Silence {
    /// The whole election timeouts since the last response, and the ticks after them.
    elections: usize,
    ticks: usize,
    /// The growth of the limits that may cover a restore.
    factor: usize,
}

impl Default for Silence {
    fn default() -> Self {
        Silence {
            elections: 0,
            ticks: 0,
            factor: 1,
        }
    }
}

impl Silence {
    /// The limit without a restore. A silent node may only be creating a snapshot, or restarting.
    pub const USUAL_ELECTIONS: usize = 16;
    const RESTORE_ELECTIONS: usize = 128;

    /// Counts a tick without a response. An election timeout has `election_ticks`.
    pub fn tick(&mut self, election_ticks: usize) {
        self.ticks += 1;
        if self.ticks >= election_ticks {
            self.ticks = 0;
            self.elections += 1;
        }
    }

    /// Ends the silence, because the follower has responded.
    pub fn record_response(&mut self) {
        self.elections = 0;
        self.ticks = 0;
    }

    /// Records that the follower has returned after its limit. If a restore may have kept it, the
    /// next one gets twice the time.
    pub fn record_late_return(&mut self, restoring: Restoring) {
        if restoring != Restoring::No {
            self.factor = self.factor.saturating_mul(2);
        }
    }

    /// Returns the whole election timeouts since the last response.
    pub fn elections(&self) -> usize {
        self.elections
    }

    /// Returns the present limit.
    pub fn elections_max(&self, restoring: Restoring) -> usize {
        match restoring {
            Restoring::No => Self::USUAL_ELECTIONS,
            Restoring::Unlikely => Self::USUAL_ELECTIONS.saturating_mul(self.factor),
            Restoring::Likely => Self::RESTORE_ELECTIONS.saturating_mul(self.factor),
        }
    }

    /// Returns whether the silence has reached its limit.
    pub fn is_too_long(&self, restoring: Restoring) -> bool {
        self.elections >= self.elections_max(restoring)
    }
}
