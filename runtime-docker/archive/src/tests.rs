use std::io::{Read as _, Write as _};

use serde_json::json;
use tar::{EntryType, Header};

use crate::{SavedImage, Stream, compress, digest, manifest};

const BASE: &[u8] = b"base layer";
const REPEATED: &[u8] = b"repeated layer";

fn config() -> Vec<u8> {
    let diff_ids = [BASE, REPEATED, REPEATED].map(|layer| digest(layer).to_string());
    json!({ "rootfs": { "diff_ids": diff_ids } }).to_string().into()
}

fn saved(encode: fn(&[u8]) -> Vec<u8>) -> SavedImage {
    open(&archive(encode))
}

fn open(archive: &[u8]) -> SavedImage {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(archive).unwrap();
    SavedImage::open(file).unwrap()
}

/// Returns an image whose third layer is a link to the second.
fn archive(encode: fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let list = json!([{ "Config": "config", "Layers": ["b/layer", "c/layer", "a/layer"] }]);
    let mut builder = tar::Builder::new(Vec::new());
    let mut link = Header::new_gnu();
    link.set_entry_type(EntryType::Symlink);
    link.set_size(0);
    builder.append_link(&mut link, "a/layer", "../c/layer").unwrap();

    let files = [
        ("b/layer", encode(BASE)),
        ("c/layer", encode(REPEATED)),
        ("config", config()),
        ("manifest.json", list.to_string().into()),
    ];
    for (name, content) in files {
        let mut header = Header::new_gnu();
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, name, &content[..]).unwrap();
    }
    builder.into_inner().unwrap()
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

fn blobs(stream: Stream) -> Vec<Vec<u8>> {
    let bytes = zstd::decode_all(compress(stream).unwrap()).unwrap();
    let mut blobs = Vec::new();
    for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
        let mut content = Vec::new();
        entry.unwrap().read_to_end(&mut content).unwrap();
        blobs.push(content);
    }
    blobs
}

#[test]
fn upload_is_the_same_for_every_compression_of_its_layers() {
    let plain = saved(<[u8]>::to_vec);
    for image in [plain.clone(), saved(gzip), saved(|layer| zstd::encode_all(layer, 1).unwrap())] {
        assert_eq!(blobs(image.pack_upload(0).unwrap()), [&config()[..], BASE, REPEATED]);
        assert_eq!(image.upload_ref().unwrap(), plain.upload_ref().unwrap());
    }
}

#[test]
fn compressed_archive_has_the_same_content() {
    let image = open(&gzip(&archive(<[u8]>::to_vec)));

    assert_eq!(blobs(image.pack_upload(0).unwrap()), [&config()[..], BASE, REPEATED]);
}

#[test]
fn omitted_layer_is_sent_only_if_it_occurs_again() {
    let image = saved(gzip);
    assert_eq!(blobs(image.pack_upload(2).unwrap()), [&config()[..], REPEATED]);
    assert_eq!(blobs(image.pack_upload(9).unwrap()), [config()]);

    let verbatim = blobs(image.pack_verbatim(2).unwrap());
    assert!(verbatim.contains(&gzip(REPEATED)) && verbatim.contains(&config()));
    assert!(!verbatim.contains(&gzip(BASE)));
}

#[test]
fn manifest_keeps_its_bytes() {
    let layer = shoal_model::UploadLayer { digest: digest(BASE), size: 10 };
    let expected = format!(
        concat!(
            r#"{{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","#,
            r#""config":{{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"{}","size":2}},"#,
            r#""layers":[{{"mediaType":"application/vnd.oci.image.layer.v1.tar","digest":"{}","size":10}}]}}"#
        ),
        digest(b"{}"),
        digest(BASE)
    );
    assert_eq!(manifest(b"{}", &[layer]), expected.as_bytes());
}

#[test]
fn image_of_one_layer_names_it_in_its_configuration() {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(BASE).unwrap();

    let packed = blobs(SavedImage::from_layer(file).unwrap().pack_upload(0).unwrap());
    let config: serde_json::Value = serde_json::from_slice(&packed[0]).unwrap();
    assert_eq!(config["rootfs"]["diff_ids"], json!([digest(BASE).to_string()]));
    assert_eq!(packed[1], BASE);
}
