//! Loads the CUDA driver API at run time.

use std::ffi::{CStr, CString, c_char, c_int, c_uint, c_void};
use std::{mem, ptr};

use nix::libc;

use super::report::Error;

pub(super) type CUdevice = c_int;
pub(super) type CUdeviceptr = u64;
pub(super) type CUcontext = *mut c_void;
pub(super) type CUfunction = *mut c_void;
type CUmodule = *mut c_void;
type CUstream = *mut c_void;
type CUresult = c_uint;
type CUuuid = [u8; 16];

pub(super) const CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED: c_uint = 124;
const CUDA_ERROR_SYSTEM_NOT_READY: c_uint = 802;
const CUDA_ERROR_SYSTEM_DRIVER_MISMATCH: c_uint = 803;

/// The library, which is never unloaded.
#[derive(Clone, Copy)]
pub(super) struct Driver(*mut c_void);

/// Declares a method for each function. Symbols are resolved when called, so a missing one cannot hide a failure of `cuInit`.
macro_rules! functions {
    ($($name:ident($($argument:ident: $kind:ty),*);)*) => {
        #[allow(non_snake_case, clippy::too_many_arguments, reason = "as in cuda.h")]
        impl Driver {
            $(pub(super) unsafe fn $name(self, $($argument: $kind),*) -> Result<(), Error> {
                type Function = unsafe extern "C" fn($($kind),*) -> CUresult;
                let symbol = self.symbol(stringify!($name))?;
                // SAFETY: the prototype is that of cuda.h, and the caller meets the function's requirements.
                match unsafe { mem::transmute::<*mut c_void, Function>(symbol)($($argument),*) } {
                    0 => Ok(()),
                    code => Err(self.error(stringify!($name), code)),
                }
            })*
        }
    };
}

// chaos/e2e/test_gpu_cuda.py compares these, and the types and constants above, with NVIDIA's header.
functions! {
    cuInit(flags: c_uint);
    cuGetErrorName(code: CUresult, name: *mut *const c_char);
    cuDeviceGetCount(count: *mut c_int);
    cuDeviceGet(device: *mut CUdevice, ordinal: c_int);
    cuDeviceGetUuid_v2(uuid: *mut CUuuid, device: CUdevice);
    cuDeviceGetAttribute(value: *mut c_int, attribute: c_uint, device: CUdevice);
    cuDeviceCanAccessPeer(can: *mut c_int, device: CUdevice, peer: CUdevice);
    cuDevicePrimaryCtxRetain(context: *mut CUcontext, device: CUdevice);
    cuDevicePrimaryCtxRelease_v2(device: CUdevice);
    cuCtxSetCurrent(context: CUcontext);
    cuCtxSynchronize();
    cuCtxEnablePeerAccess(peer: CUcontext, flags: c_uint);
    cuCtxDisablePeerAccess(peer: CUcontext);
    cuModuleLoadData(module: *mut CUmodule, image: *const c_void);
    cuModuleGetFunction(function: *mut CUfunction, module: CUmodule, name: *const c_char);
    cuMemAlloc_v2(address: *mut CUdeviceptr, bytes: usize);
    cuMemAllocHost_v2(address: *mut *mut c_void, bytes: usize);
    cuMemcpyHtoD_v2(to: CUdeviceptr, from: *const c_void, bytes: usize);
    cuMemcpyDtoH_v2(to: *mut c_void, from: CUdeviceptr, bytes: usize);
    cuMemcpyPeer(to: CUdeviceptr, to_context: CUcontext, from: CUdeviceptr, from_context: CUcontext, bytes: usize);
    cuLaunchKernel(
        function: CUfunction, grid_x: c_uint, grid_y: c_uint, grid_z: c_uint, block_x: c_uint, block_y: c_uint, block_z: c_uint,
        shared_bytes: c_uint, stream: CUstream, parameters: *mut *mut c_void, extra: *mut *mut c_void
    );
}

impl Driver {
    /// Loads and initializes the driver.
    pub(super) fn load() -> Result<Self, Error> {
        // SAFETY: the name is a C string, and so is the result of dlerror after a failure.
        unsafe {
            let driver = Self(libc::dlopen(c"libcuda.so.1".as_ptr(), libc::RTLD_NOW));
            if driver.0.is_null() {
                return Err(Error::Library(CStr::from_ptr(libc::dlerror()).to_string_lossy().into()));
            }
            driver.cuInit(0).map(|()| driver)
        }
    }

    /// Returns the visible devices.
    pub(super) fn devices(self) -> Result<Vec<(CUdevice, CUuuid)>, Error> {
        let mut count = 0;
        // SAFETY: the output is a local variable.
        unsafe { self.cuDeviceGetCount(&mut count) }?;
        let identify = |ordinal| {
            let (mut device, mut uuid) = (0, [0; 16]);
            // SAFETY: the outputs are local variables.
            unsafe {
                self.cuDeviceGet(&mut device, ordinal)?;
                // Unlike the first version, this returns a MIG instance's own UUID.
                self.cuDeviceGetUuid_v2(&mut uuid, device)?;
            }
            Ok((device, uuid))
        };
        (0..count).map(identify).collect()
    }

    fn symbol(self, name: &str) -> Result<*mut c_void, Error> {
        // SAFETY: the handle is open and the name is a C string.
        let symbol = CString::new(name).map(|name| unsafe { libc::dlsym(self.0, name.as_ptr()) });
        let symbol = symbol.ok().filter(|symbol| !symbol.is_null());
        symbol.ok_or_else(|| Error::Library(format!("libcuda.so.1 lacks {name}")))
    }

    fn error(self, function: &'static str, code: CUresult) -> Error {
        let (mut name, mut meaning) = (ptr::null(), String::new());
        // SAFETY: on success the name is a static C string.
        unsafe {
            if function != "cuGetErrorName" && self.cuGetErrorName(code, &mut name).is_ok() && !name.is_null() {
                meaning = format!(" ({})", CStr::from_ptr(name).to_string_lossy());
            }
        }
        meaning += match code {
            CUDA_ERROR_SYSTEM_NOT_READY => "; check nvidia-fabricmanager",
            CUDA_ERROR_SYSTEM_DRIVER_MISMATCH => "; libcuda does not match the kernel module",
            _ => "",
        };
        Error::Call {
            function,
            code,
            meaning,
        }
    }
}
