//! The records of uploads.

use shoal_model::{
    ContainerSpec, Digest, Mount, NodeId, ProjectFiles, Timestamp, Upload, UploadLayer, UploadRef,
};
use shoal_state::store::{ApplyError, Record, Write};
use shoal_state::tenancy::Quota;
use shoal_state::uploads::{UploadWrite, Uploads};
use shoal_wire::codec;

pub(crate) fn uploads() -> Vec<u8> {
    let image = UploadRef { id: Digest([1; 32]), manifest: Digest([2; 32]) };
    let node = NodeId::from_u128(1);
    let upload = Upload {
        stack: "shop".into(),
        image,
        architecture: "amd64".into(),
        layers: vec![UploadLayer { digest: Digest([3; 32]), size: 4 }],
        holders: [node].into(),
        renewed_at: Timestamp(5),
    };
    let writes = [
        UploadWrite::Add(upload.clone()),
        UploadWrite::Holder { id: image.id, node, has_copy: true },
        UploadWrite::Expire { renewed_until: Timestamp(6) },
    ];

    let files =
        Some(ProjectFiles { upload: image, path: "nginx.conf".into(), is_file: true, is_disposable: true });
    let container = ContainerSpec {
        uploaded_image: [("amd64".into(), image)].into(),
        mounts: vec![Mount { files, ..Mount::default() }],
        ..ContainerSpec::default()
    };

    let variants = (Quota::Uploads, Quota::TotalMemory, ApplyError::UnknownUpload("e".into()));
    let all = (writes.map(Write::from), Record::Upload(upload.into()), container, variants);
    codec::encode(&all, Uploads::SINCE).unwrap()
}
