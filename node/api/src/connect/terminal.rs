//! Greets a login, warns a terminal before its workload stops, and reports why it closed.
//!
//! This wraps every connection on the workload's node. Those without a terminal pass unchanged.

use std::time::Duration;

use holdfast_base::text::plain;
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::ssh::{Session, SshRequest};
use holdfast_proto::id::{Attempt, Epoch, LeaseId};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{sleep, timeout};

use super::outlook::{self, Limit, Stop};
use crate::Api;
use crate::problem::Failure;

/// Time between two looks at the state.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A workload may end this long before the log says why.
const REASON_TIMEOUT: Span = Span::seconds(3);
const REASON_INTERVAL: Duration = Duration::from_millis(50);
/// The exit code of a command that is killed with its workload.
const KILLED: u8 = 137;
/// Time for a client's first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// One run of a workload, as a connection to it began.
pub(crate) struct Watch<'a> {
    api: &'a Api,
    lease: LeaseId,
    run: (Epoch, Option<Attempt>),
}

/// Identifies a message, whose text changes with the time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Topic {
    Warning(Limit, usize),
    Closure,
}

impl<'a> Watch<'a> {
    pub(crate) fn new(api: &'a Api, lease: LeaseId) -> Self {
        let run = api
            .parts()
            .committed
            .state()
            .leases
            .get(&lease)
            .map(|lease| outlook::run_of(lease));
        Self {
            api,
            lease,
            run: run.unwrap_or_default(),
        }
    }

    fn read<T>(&self, read: impl FnOnce(&State, &Lease, Timestamp) -> Option<T>) -> Option<T> {
        let state = self.api.parts().committed.state();
        read(
            &state,
            state.leases.get(&self.lease)?,
            state.applied.stamp.max(self.api.parts().standing.time()),
        )
    }

    /// Says why the run does not continue, if the state shows that.
    pub(crate) fn closure(&self) -> Option<String> {
        self.read(|state, lease, _| outlook::closure(state, lease, self.run))
            .map(|text| plain(&text))
    }

    fn message(&self) -> Option<(Topic, String)> {
        self.closure().map(|text| (Topic::Closure, text)).or_else(|| {
            self.read(|state, lease, now| {
                let stop = Stop::of(state, lease, now).filter(|stop| stop.urgency() > 0)?;
                let text = format!("{} {}", outlook::subject(state, lease), stop.describe(lease));
                Some((Topic::Warning(stop.limit, stop.urgency()), text))
            })
        })
    }

    /// Prints each message once. One must hold for two checks, so short commands and quick stops print none.
    async fn warn<Never>(&self, output: &Sender<Frame>) -> Never {
        let (mut previous, mut printed) = (None, None);
        loop {
            sleep(CHECK_INTERVAL).await;
            let (topic, text) = self.message().unzip();
            if std::mem::replace(&mut previous, topic) == topic
                && std::mem::replace(&mut printed, topic) != topic
                && let Some(text) = text
            {
                print(output, &text).await;
            }
        }
    }

    /// Reports why the terminal has closed, unless its command simply exited.
    async fn close(&self, code: u8, output: &Sender<Frame>) {
        // A node enforces a deadline, and sees a workload exit, before the log does.
        let is_due = self.read(Stop::of).is_some_and(|stop| stop.left <= REASON_TIMEOUT);
        let explained = async {
            while self.closure().is_none() && (is_due || code == KILLED) {
                sleep(REASON_INTERVAL).await;
            }
        };
        drop(timeout(Duration::from_millis(REASON_TIMEOUT.0), explained).await);
        if let Some(text) = self.closure() {
            print(output, &text).await;
        }
    }

    fn greet(&self, mut session: Box<Session>) -> SshRequest {
        let lines =
            self.read(|state, lease, now| Some([outlook::greeting, outlook::restart].map(|of| of(state, lease, now))));
        [session.greeting, session.first_greeting] = lines
            .unwrap_or_default()
            .map(|lines| lines.iter().map(|line| plain(line)).collect());
        SshRequest::Session(session)
    }
}

/// Writes to the client's standard error, so that no program in the workload can mistake the text for its own.
async fn print(output: &Sender<Frame>, text: &str) {
    drop(
        output
            .send(Frame::Stderr(format!("\r\nholdfast: {text}\r\n").into()))
            .await,
    );
}

/// Serves a connection to a workload on this node.
pub(crate) async fn serve(
    api: &Api,
    lease: LeaseId,
    mut input: Receiver<Frame>,
    output: Sender<Frame>,
) -> Result<u8, Failure> {
    let watch = Watch::new(api, lease);
    let mut first = timeout(FIRST_MESSAGE_TIMEOUT, input.recv()).await.ok().flatten();
    let has_terminal = match &mut first {
        Some(Frame::Control(Control::Exec { terminal, .. })) => terminal.is_some(),
        Some(Frame::Control(Control::Ssh(request))) if let Some(session) = request.session() => {
            let has_terminal = session.terminal.is_some();
            if has_terminal && session.command.is_none() {
                *request = watch.greet(session);
            }
            has_terminal
        }
        _ => false,
    };
    let (to_job, received) = mpsc::channel(1);
    let forward = async move {
        while let Some(frame) = first {
            // Input that the job no longer reads is dropped.
            drop(to_job.send(frame).await);
            first = input.recv().await;
        }
        drop(to_job);
        std::future::pending().await
    };
    let code = tokio::select! {
        served = api.jobs()?.clone().connect(lease, received, output.clone()) => served?,
        never = forward => never,
        never = watch.warn(&output), if has_terminal => never,
    };
    if has_terminal {
        watch.close(code, &output).await;
    }
    Ok(code)
}
