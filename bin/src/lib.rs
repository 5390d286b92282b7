//! The daemon `node` and the command line `shoal`.

pub mod cli;
pub mod config;
pub mod daemon;
pub mod demo;
mod engine;
mod frames;
mod heap;
pub mod http;
mod likeness;
pub mod logs;
mod measured;
mod outside;
pub mod priority;
mod process_door;
pub mod task_cache;
