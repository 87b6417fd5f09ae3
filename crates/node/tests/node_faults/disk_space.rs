//! Disks that the writes of the nodes fill. The nodes must refuse commands before a write can fail,
//! and continue without a restart when space is free.
//!
//! Needs root, loop devices and ext4.

mod many_groups;
mod nodes;
mod rows;
