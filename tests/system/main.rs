//! The tests of the whole system. Each module is a suite, and its `mod.rs` says what it checks. They form one program,
//! so that what they share is compiled and linked once.

mod api;
mod auth;
mod bench;
mod cells;
mod cluster;
mod crash;
mod ctl;
mod differential;
mod flow;
mod freshness;
mod fuzz;
mod gateway;
mod informer;
mod losses;
mod manual;
mod mirror;
mod odd;
mod shapes;
mod steps;
mod tail;
mod tidy;
mod tier;
mod upgrade;
mod watches;
