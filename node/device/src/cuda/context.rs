//! Runs the kernel and the copies on one GPU.

use std::ffi::c_void;
use std::{ptr, slice};

use holdfast_base::env::{Entropy, OsClock, OsEntropy};

use super::driver::{CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED, CUcontext, CUdevice, CUdeviceptr, CUfunction, Driver};
use super::report::{Error, HostCopy, PeerCopy};

const KERNEL: &str = concat!(include_str!("kernel.ptx"), "\0");
/// Several for each multiprocessor of the largest GPU.
const BLOCKS: u32 = 1024;
const THREADS: u32 = 256;
/// The memory that the kernel needs.
pub(super) const KERNEL_BYTES: usize = (BLOCKS * THREADS) as usize * size_of::<u32>();
/// Large enough that a copy's latency does not count, even over NVLink.
pub(super) const COPY_BYTES: usize = 64 << 20;
/// Copies are timed in batches. The fastest counts, since an idle link first has to leave its power-saving state.
const COPY_BATCH: usize = 4;
const COPY_NS: u64 = 200_000_000;

/// A GPU's primary context. Releasing it frees the kernel and both buffers.
pub(super) struct Context {
    driver: Driver,
    device: CUdevice,
    handle: CUcontext,
    kernel: CUfunction,
    /// The size of each buffer.
    bytes: usize,
    memory: CUdeviceptr,
    pinned: *mut c_void,
}

impl Context {
    pub(super) fn open(driver: Driver, device: CUdevice, bytes: usize) -> Result<Self, Error> {
        assert!(bytes >= KERNEL_BYTES, "the kernel has no bounds check");
        let [mut handle, mut module, kernel, pinned] = [ptr::null_mut(); 4];
        // SAFETY: the outputs are valid, both strings end in NUL, and `pinned` has `bytes` bytes once it is allocated.
        unsafe {
            driver.cuDevicePrimaryCtxRetain(&mut handle, device)?;
            let mut context = Self {
                driver,
                device,
                handle,
                kernel,
                bytes,
                memory: 0,
                pinned,
            };
            context.enter()?.cuModuleLoadData(&mut module, KERNEL.as_ptr().cast())?;
            driver.cuModuleGetFunction(&mut context.kernel, module, c"scramble".as_ptr())?;
            driver.cuMemAlloc_v2(&mut context.memory, bytes)?;
            driver.cuMemAllocHost_v2(&mut context.pinned, bytes)?;
            context.pinned.write_bytes(0, bytes);
            Ok(context)
        }
    }

    pub(super) fn supports_dma_buf(&self) -> bool {
        let (mut value, attribute) = (0, CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED);
        // SAFETY: the output is a local variable.
        unsafe { self.driver.cuDeviceGetAttribute(&mut value, attribute, self.device) }.is_ok() && value != 0
    }

    /// Runs the kernel on random input, and compares every word with the CPU's result.
    pub(super) fn run_kernel(&mut self) -> Result<(), Error> {
        self.randomize();
        let input = self.host()[..KERNEL_BYTES].to_vec();
        self.upload()?;
        let (mut parameters, null) = ([(&raw mut self.memory).cast()], ptr::null_mut());
        // SAFETY: the kernel's one parameter is the address of a word for each thread.
        unsafe {
            self.driver.cuLaunchKernel(
                self.kernel,
                BLOCKS,
                1,
                1,
                THREADS,
                1,
                1,
                0,
                null,
                parameters.as_mut_ptr(),
                null.cast(),
            )?;
        }
        self.synchronize()?;
        self.download()?;
        for (index, (input, output)) in (0..).zip(input.as_chunks().0.iter().zip(self.host().as_chunks().0)) {
            let (thread, found) = (index % THREADS, u32::from_le_bytes(*output));
            // The formula in kernel.ptx.
            let expected =
                u32::from_le_bytes(*input).wrapping_mul(1_664_525).wrapping_add(index) ^ (thread * thread + thread);
            if found != expected {
                return Err(Error::WrongResult { index, found, expected });
            }
        }
        Ok(())
    }

    pub(super) fn copy_with_host(&mut self) -> Result<HostCopy, Error> {
        self.randomize();
        let sent = self.host().to_vec();
        let to_gpu = self.measure(Self::upload)?;
        self.randomize();
        let to_host = self.measure(Self::download)?;
        (self.host() == sent)
            .then_some(HostCopy { to_gpu, to_host })
            .ok_or(Error::Corrupted)
    }

    pub(super) fn copy_to(&mut self, peer: &mut Self) -> Result<PeerCopy, Error> {
        assert_eq!(self.bytes, peer.bytes);
        self.randomize();
        self.upload()?;
        let (driver, mut direct) = (self.driver, 0);
        // SAFETY: both contexts are alive, and their buffers have the same size.
        let throughput = unsafe {
            driver.cuDeviceCanAccessPeer(&mut direct, self.device, peer.device)?;
            if direct != 0 {
                driver.cuCtxEnablePeerAccess(peer.handle, 0)?;
            }
            let measured = self
                .measure(|from| driver.cuMemcpyPeer(peer.memory, peer.handle, from.memory, from.handle, from.bytes));
            // Without NVSwitch, a GPU can have only eight peers at a time.
            let disabled = (direct != 0).then(|| driver.cuCtxDisablePeerAccess(peer.handle));
            measured.and_then(|throughput| disabled.transpose().map(|_| throughput))?
        };
        peer.download()?;
        let copy = PeerCopy {
            throughput,
            direct: direct != 0,
        };
        (self.host() == peer.host()).then_some(copy).ok_or(Error::Corrupted)
    }

    /// Returns the throughput of a copy in GB/s.
    fn measure(&mut self, copy: impl Fn(&mut Self) -> Result<(), Error>) -> Result<f64, Error> {
        let (deadline_ns, mut fastest_ns) = (OsClock.boot_ns() + COPY_NS, u64::MAX);
        loop {
            let start_ns = OsClock.boot_ns();
            (0..COPY_BATCH).try_for_each(|_| copy(self))?;
            self.synchronize()?;
            let end_ns = OsClock.boot_ns();
            fastest_ns = fastest_ns.min(end_ns - start_ns).max(1);
            if end_ns >= deadline_ns {
                return Ok((COPY_BATCH * self.bytes) as f64 / fastest_ns as f64);
            }
        }
    }

    /// Fills the host buffer with new data, so that what an earlier test left cannot pass for a result.
    fn randomize(&mut self) {
        // A prime length, so that data at a wrong page differs.
        let mut pattern = [0; 4093];
        OsEntropy.fill(&mut pattern);
        for chunk in self.host().chunks_mut(pattern.len()) {
            chunk.copy_from_slice(&pattern[..chunk.len()]);
        }
    }

    fn host(&mut self) -> &mut [u8] {
        // SAFETY: `open` initialized the buffer, and copies with pinned memory are synchronous.
        unsafe { slice::from_raw_parts_mut(self.pinned.cast(), self.bytes) }
    }

    fn enter(&self) -> Result<Driver, Error> {
        // SAFETY: the context is retained.
        unsafe { self.driver.cuCtxSetCurrent(self.handle) }.map(|()| self.driver)
    }

    fn synchronize(&self) -> Result<(), Error> {
        // SAFETY: it has no arguments.
        unsafe { self.enter()?.cuCtxSynchronize() }
    }

    fn upload(&mut self) -> Result<(), Error> {
        // SAFETY: both buffers have this size.
        unsafe { self.enter()?.cuMemcpyHtoD_v2(self.memory, self.pinned, self.bytes) }
    }

    fn download(&mut self) -> Result<(), Error> {
        // SAFETY: both buffers have this size.
        unsafe { self.enter()?.cuMemcpyDtoH_v2(self.pinned, self.memory, self.bytes) }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: `open` retained it.
        drop(unsafe { self.driver.cuDevicePrimaryCtxRelease_v2(self.device) });
    }
}
