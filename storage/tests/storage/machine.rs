//! The state machine, under golden scripts, random commands and forged commands.

mod billing;
mod books;
mod checkpoint;
mod clock_jumps;
mod customer;
mod examples;
mod forged;
mod growth;
mod invoices;
mod late_reports;
mod random;
mod randomized;
mod restarts;
mod script;
mod scripts;
mod service;
mod stream_checker;
mod volume;
mod volume_billing;
mod voters;
mod words;
mod world;
