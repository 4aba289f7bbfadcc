//! Shifts or stops the wall clock of a child process. It needs a C compiler.

use crate::repository::run;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A library to preload, and the file from which that reads its settings. Changes apply at once.
pub struct StepClock {
    library: PathBuf,
    settings: PathBuf,
}

impl StepClock {
    /// Compiles the library into `folder`. The clock is the real one at first.
    pub fn new(folder: &Path) -> Self {
        let (library, settings) = (folder.join("step_clock.so"), folder.join("clock"));
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src/step_clock.c");
        run(Command::new("cc").args(["-shared", "-fPIC", "-O1", source, "-ldl", "-o"]).arg(&library));
        std::fs::write(&settings, [0; 16]).expect("a file for the clock");
        Self { library, settings }
    }

    /// Gives this clock to the process that `command` starts.
    pub fn preload(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library).env("STEP_CLOCK", &self.settings);
    }

    /// Sets how far the clock is ahead of the real one.
    pub fn shift(&self, millis: i64) {
        self.set(0, millis * 1_000);
    }

    /// Stops the clock at this time since the Unix epoch.
    pub fn stop_at(&self, micros: i64) {
        self.set(8, micros);
    }

    fn set(&self, at: u64, micros: i64) {
        let file = File::options().write(true).open(&self.settings);
        file.and_then(|file| file.write_all_at(&micros.to_ne_bytes(), at)).expect("the clock's file");
    }
}
