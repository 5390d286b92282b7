mod derivation;
mod property;
mod quotas;
mod registration;
mod security;

use std::sync::Arc;

use shoal_model::grants::Grants;
use shoal_model::*;

use super::*;
use crate::auth::{Caller, Principal};
use crate::discovery::{Mutation, Query, RequestError};
use crate::store::{Command, ContainerChange, Write};
use crate::testkit::catalog::*;
use crate::testkit::{Cluster, node_id};
