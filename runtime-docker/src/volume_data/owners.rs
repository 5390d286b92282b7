//! Translates the user and group IDs of entries. Copies and archives have the IDs that containers
//! see, so that a volume can move between engines with different `userns-remap` settings.

use std::io;

use super::entry::Attributes;
use crate::id_map::{IdMap, Ids};

const ACLS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];
const ACL_HEADER_BYTES: usize = 4;
/// Tags of the ACL entries that have an ID.
const ACL_USER: u16 = 0x02;
const ACL_GROUP: u16 = 0x08;
const CAPABILITY: &[u8] = b"security.capability";
/// Size of a file's capabilities in revision 2. Revision 3 appends the host ID of the root user
/// for whom they apply.
const CAPABILITY_BYTES: usize = 20;

pub(super) fn to_host(mut attributes: Attributes, ids: &IdMap) -> io::Result<Attributes> {
    translate(&mut attributes, ids, Ids::to_host)?;
    Ok(attributes)
}

pub(super) fn to_container(mut attributes: Attributes, ids: &IdMap) -> io::Result<Attributes> {
    translate(&mut attributes, ids, Ids::to_container)?;
    // Containers read the capabilities of their own root as revision 2, which applies everywhere.
    if let Some(value) = attributes.xattrs.get_mut(CAPABILITY)
        && value.get(CAPABILITY_BYTES..) == Some(&ids.users.to_host(0)?.to_le_bytes()[..])
    {
        value.truncate(CAPABILITY_BYTES);
        value[3] = 2;
    }
    Ok(attributes)
}

fn translate(
    attributes: &mut Attributes,
    ids: &IdMap,
    map: fn(&Ids, u32) -> io::Result<u32>,
) -> io::Result<()> {
    attributes.uid = map(&ids.users, attributes.uid)?;
    attributes.gid = map(&ids.groups, attributes.gid)?;
    for name in ACLS {
        let entries = attributes.xattrs.get_mut(name).and_then(|acl| acl.get_mut(ACL_HEADER_BYTES..));
        for [low, high, _, _, id @ ..] in entries.unwrap_or_default().as_chunks_mut::<8>().0 {
            let ids = match u16::from_le_bytes([*low, *high]) {
                ACL_USER => &ids.users,
                ACL_GROUP => &ids.groups,
                _ => continue,
            };
            *id = map(ids, u32::from_le_bytes(*id))?.to_le_bytes();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_acls_and_capabilities_are_translated() {
        let ids = IdMap { users: Ids::parse("", 0x100), groups: Ids::parse("", 0x200) };
        let with = |uid: u32, gid: u32| {
            let (user, group) = (uid.to_le_bytes(), gid.to_le_bytes());
            let acl = [[2, 0, 0, 0], [1, 0, 7, 0], [0xff; 4], [2, 0, 4, 0], user, [8, 0, 4, 0], group];
            Attributes {
                uid,
                gid,
                xattrs: [(ACLS[0].to_vec(), acl.concat())].into(),
                ..Attributes::default()
            }
        };
        let (inside, mut host) = (with(5, 6), with(0x105, 0x206));
        assert_eq!(to_host(inside.clone(), &ids).unwrap(), host);
        assert_eq!(to_container(host.clone(), &ids).unwrap(), inside);
        assert!(to_container(inside, &ids).is_err());

        host.xattrs.insert(CAPABILITY.to_vec(), [&[1, 0, 0, 3][..], &[7; 16], &[0, 1, 0, 0]].concat());
        assert_eq!(
            to_container(host, &ids).unwrap().xattrs[CAPABILITY],
            [&[1, 0, 0, 2][..], &[7; 16]].concat()
        );
    }
}
