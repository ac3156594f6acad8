//! Switches for mutation testing: a test disables one node lease rule and verifies that a checker catches the
//! violation.
//!
//! Only the `with_rules` constructors accept anything but [`Rules::ALL`].

/// One switch per rule of the lease client and server. All are `true` in production.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// A deadline is measured from sending the request, not from receiving the response.
    pub deadline_from_asking: bool,
    /// A response must match a request that this incarnation still tracks.
    pub only_remembered: bool,
    /// An executor step requires an unexpired renewal.
    pub step_in_force: bool,
    /// An executor step requires a renewal of the locally applied generation.
    pub step_generation: bool,
    /// An executor step requires the log to be applied up to the renewal's barrier.
    pub step_barrier: bool,
    /// A request without `in_force` does not count as contact, so a node that can send but not receive becomes
    /// unreachable.
    pub deaf_is_silent: bool,
    /// A renewal requires a quorum round that started after its request arrived.
    pub quorum_round: bool,
    /// A renewal requires the leader to have applied an entry of its own term.
    pub own_term: bool,
    /// A renewal requires the incarnation and generation to match the leader's state.
    pub generation: bool,
    /// These conditions are checked when the response is sent, not when the request arrives.
    pub judged_at_sending: bool,
    /// A generation is never renewed once the leader has proposed marking it unreachable.
    pub refuse_after_unreachable: bool,
    /// A node is marked lost only after all its renewals must have expired.
    pub lost_wait: bool,
    /// A leader clears its per-node state at the start of each term.
    pub empty_with_term: bool,
    /// The failure detector counts ticks in which the leader was healthy, not elapsed time.
    pub good_ticks: bool,
    /// `ReturnNode` must carry the challenge from a rejection.
    pub return_nonce: bool,
    /// Marking nodes lost is rate-limited.
    pub loss_cap: bool,
    /// Missed renewals are ignored during an announced restart.
    pub quiet: bool,
}

impl Rules {
    /// Every rule enabled, as in production.
    pub const ALL: Rules = Rules {
        deadline_from_asking: true,
        only_remembered: true,
        step_in_force: true,
        step_generation: true,
        step_barrier: true,
        deaf_is_silent: true,
        quorum_round: true,
        own_term: true,
        generation: true,
        judged_at_sending: true,
        refuse_after_unreachable: true,
        lost_wait: true,
        empty_with_term: true,
        good_ticks: true,
        return_nonce: true,
        loss_cap: true,
        quiet: true,
    };
}
