//! A failed command, with Slurm's exit code.

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    pub text: String,
    /// The command line cannot be read, for which `sbatch`, `srun` and `salloc` exit with 255 instead of 1.
    pub is_usage: bool,
}

impl Error {
    pub fn failed(text: impl Into<String>) -> Self {
        let (text, is_usage) = (text.into(), false);
        Self { text, is_usage }
    }

    pub fn usage(text: impl Into<String>) -> Self {
        let (text, is_usage) = (text.into(), true);
        Self { text, is_usage }
    }

    /// Returns the error for an option's value.
    pub fn invalid(option: &str) -> Self {
        Self::usage(format!("Invalid --{option} specification"))
    }

    /// Returns the error for something that Slurm has and Holdfast lacks.
    pub fn lacking(what: impl std::fmt::Display) -> Self {
        Self::failed(format!("{what} is not supported by Holdfast"))
    }

    pub fn exit_code(&self, command: &str) -> u8 {
        match command {
            "sbatch" | "srun" | "salloc" if self.is_usage => 255,
            _ => 1,
        }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::failed(error.to_string())
    }
}
