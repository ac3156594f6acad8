//! The process that loads NVML. Each GPU has one thread for samples and one for events, so a call that hangs delays no
//! other GPU and no threads pile up behind it.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread::{self, Scope};
use std::time::Duration;

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, EventSet, Nvml};

use super::protocol::{Driver, Fabric, Gpu, Links, Message, REQUEST_PERIOD_MS, Status, Unit};
use super::{read, uvm};
use crate::DeviceFault;

const LIBRARY: &str = "libnvidia-ml.so.1";
const EVENT_WAIT_MS: u32 = 1000;
/// Time for calls in progress to return at exit. Killing a client in the middle of a call can wedge the GPU.
const EXIT_GRACE: Duration = Duration::from_secs(2);
/// NVLinks take one driver call each, so they are read less often than the rest.
const LINKS_PERIOD_MS: u64 = 5000;
/// NVML's code for an unknown Xid.
const UNKNOWN_XID: u32 = 999;

/// The newest request; `None` once the daemon has closed the pipe.
static REQUEST: Mutex<Option<u64>> = Mutex::new(Some(0));
static REQUESTED: Condvar = Condvar::new();

/// Serves requests from stdin until it is closed.
pub fn main() -> ExitCode {
    // Otherwise `ps` shows "exe".
    let _ = rustix::thread::set_name(c"holdfast-nvml");
    thread::spawn(read_requests);
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            send(&Message::Failed(explain(&error)));
            ExitCode::FAILURE
        }
    }
}

fn read_requests() {
    let requests = io::stdin().lines().map_while(|line| line.ok()?.parse().ok());
    for request in requests.map(Some).chain([None]) {
        *REQUEST.lock().unwrap_or_else(PoisonError::into_inner) = request;
        REQUESTED.notify_all();
    }
    thread::sleep(EXIT_GRACE);
    // SAFETY: `_exit` has no preconditions. `exit` would run the library's destructors, which may hang too.
    unsafe { nix::libc::_exit(1) }
}

/// Yields requests as they arrive. A slow consumer skips to the newest.
fn requests() -> impl Iterator<Item = u64> {
    let mut seen = Some(0);
    std::iter::from_fn(move || {
        seen = *REQUESTED
            .wait_while(REQUEST.lock().ok()?, |newest| *newest == seen)
            .ok()?;
        seen
    })
}

fn send(message: &Message) {
    if let Ok(line) = serde_json::to_string(message) {
        // If the daemon is gone, stdin is closed too.
        let _ = io::stdout().write_all((line + "\n").as_bytes());
    }
}

fn run() -> Result<(), NvmlError> {
    let nvml = &match Nvml::init() {
        Err(error @ NvmlError::LibloadingError(_)) => Nvml::builder()
            .lib_path("libnvidia-ml.so".as_ref())
            .init()
            .map_err(|_| error),
        other => other,
    }?;
    let library = library_path().unwrap_or_default();
    let installed = file_versions(&library);
    let count = nvml.device_count()?;
    if count == 0 {
        return Err(NvmlError::NotFound);
    }
    let cuda = nvml.sys_cuda_driver_version().ok();
    let driver = Driver {
        version: nvml.sys_driver_version().ok(),
        cuda: cuda.map(|version| format!("{}.{}", version / 1000, version % 1000 / 10)),
    };
    send(&Message::Opened { driver, count });
    uvm::keep_loaded();
    thread::scope(|scope| {
        for index in 0..count {
            scope.spawn(move || serve_gpu(scope, nvml, index));
        }
        for _ in requests() {
            // After a package upgrade the loaded library keeps working, but new CUDA processes fail.
            if file_versions(&library) != installed || nvml.device_count().ok() != Some(count) {
                send(&Message::Changed);
            }
        }
    });
    Ok(())
}

fn explain(error: &NvmlError) -> String {
    match error {
        NvmlError::LibloadingError(cause) if cause.to_string().contains(&format!("{LIBRARY}: cannot open")) => {
            format!("{} ({LIBRARY} not found)", super::NOT_INSTALLED)
        }
        NvmlError::DriverNotLoaded => "the NVIDIA kernel module is not loaded; run `modprobe nvidia`".to_owned(),
        NvmlError::LibRmVersionMismatch => {
            "NVIDIA driver/library version mismatch; drain and reboot the node".to_owned()
        }
        NvmlError::NoPermission => "no permission to open /dev/nvidiactl".to_owned(),
        NvmlError::NotFound => "the NVIDIA driver reports no GPUs".to_owned(),
        other => format!("cannot initialize NVML: {other}"),
    }
}

fn library_path() -> Option<PathBuf> {
    let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
    let line = maps.lines().find(|line| line.contains("/libnvidia-ml.so"))?;
    Some(line[line.find('/')?..].into())
}

/// Identifies the loaded file and the target of the symbolic link beside it.
fn file_versions(library: &Path) -> [Option<(u64, i64)>; 2] {
    [library, &library.with_file_name(LIBRARY)].map(|path| path.metadata().ok().map(|file| (file.ino(), file.mtime())))
}

fn serve_gpu<'a>(scope: &'a Scope<'a, '_>, nvml: &'a Nvml, index: u32) {
    let mut described: Option<Gpu> = None;
    let (mut links, mut links_due_ms, mut active_max) = (Links::default(), 0, 0);
    let (mut fabric, mut previous_ms) = (None::<Fabric>, 0);
    let mut sample = |now_ms: u64| -> Result<Status, NvmlError> {
        let device = nvml.device_by_index(index)?;
        let handles = read::units(&device)?;
        let units: Vec<Unit> = handles.iter().map(|(unit, _)| unit.clone()).collect();
        match &described {
            Some(known) if known.units == units => {}
            Some(_) => send(&Message::Changed),
            None => {
                let mut gpu = read::describe(index, &device, units)?;
                let events = subscribe(&device);
                gpu.events_error = events.as_ref().err().map(ToString::to_string);
                send(&Message::Found(Box::new(gpu.clone())));
                if let Ok(events) = events {
                    scope.spawn(move || forward_events(index, &events));
                }
                described = Some(gpu);
            }
        }
        let status = read::status(&device, &handles)?;
        // A request between two regular ones is for a launch or a crash, which needs the links as they are now.
        let is_extra = now_ms < std::mem::replace(&mut previous_ms, now_ms) + REQUEST_PERIOD_MS;
        if is_extra || now_ms >= links_due_ms || status.fabric != fabric {
            (links, links_due_ms, fabric) = (read::links(&device), now_ms + LINKS_PERIOD_MS, status.fabric.clone());
        }
        // Links that the fabric manager trains after discovery change the NVLink groups.
        if let Some(gpu) = described.as_mut().filter(|_| links.active > active_max) {
            let rediscovered = read::describe(index, &device, gpu.units.clone())?;
            (gpu.nvswitch, gpu.peers, active_max) = (rediscovered.nvswitch, rediscovered.peers, links.active);
            send(&Message::Found(Box::new(gpu.clone())));
        }
        Ok(Status {
            links,
            uvm: uvm::state(),
            node_problem: described.as_ref().and_then(|gpu| uvm::gpu_node_problem(gpu.minor?)),
            ..status
        })
    };
    for requested_ms in requests() {
        let status = sample(requested_ms).map_err(|error| match error {
            NvmlError::GpuLost => DeviceFault::Lost,
            other => DeviceFault::Driver(other.to_string()),
        });
        send(&Message::Status {
            index,
            requested_ms,
            status,
        });
    }
}

fn subscribe<'a>(device: &Device<'a>) -> Result<EventSet<'a>, NvmlError> {
    let events = device.nvml().create_event_set()?;
    device
        .register_events(EventTypes::CRITICAL_XID_ERROR, events)
        .map_err(|failure| failure.error)
}

fn forward_events(index: u32, events: &EventSet<'_>) {
    while REQUEST.lock().is_ok_and(|request| request.is_some()) {
        match events.wait(EVENT_WAIT_MS) {
            Ok(event) => {
                let xid = match event.event_data {
                    Some(XidError::Value(xid)) => u32::try_from(xid).unwrap_or(UNKNOWN_XID),
                    Some(XidError::Unknown) => UNKNOWN_XID,
                    None => continue,
                };
                // Only NVLink errors (144 to 150) and a changed recovery action (154) need the recovery action. Any
                // other Xid is forwarded without another call to a GPU that may be hung.
                let recovery = matches!(xid, 144..=150 | 154)
                    .then(|| read::recovery_action(&event.device))
                    .flatten();
                send(&Message::Xid { index, xid, recovery });
            }
            Err(NvmlError::Timeout) => {}
            // A lost GPU fails every wait immediately. Its samples report that.
            Err(_) => thread::sleep(Duration::from_millis(EVENT_WAIT_MS.into())),
        }
    }
}
