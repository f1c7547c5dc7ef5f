"""How well-known applications name their files. The tables are cut down to the columns that matter."""

from dataclasses import replace

from tests.integration.survey.layouts.model import Fate, Layout, Upload, one_in

_MATTERMOST = "2026{month}01/teams/noteam/channels/{owner:bare|..26}/users/{owner:bare|..26}/{key:..26}"
_ZULIP = "2/{sha1:..2}/{key:..24}/{stem:slug}.{ext}"
_SYNAPSE = "{token:..2}/{token:2..4}/{token:4..}"
_PAPERLESS = Upload(
    ["originals/{padded:2..}.{ext}", "archive/{padded:2..}.pdf", "thumbnails/{padded:2..}.webp"],
    {
        "document.id::bigint": "{id}",
        "*document.filename": "{0:base}",
        "*document.archive_filename": "{1:base}",
        "document.original_filename": "{name}",
    },
)
_ZULIP_ATTACHMENT = Upload(
    [f"files/{_ZULIP}", f"files/thumbnail/{_ZULIP}/840x560.webp"],
    {
        "*attachment.path_id": _ZULIP,
        "?attachment.file_name": "{name}",
        "message.content": f"[{{name}}](/user_uploads/{_ZULIP})",
    },
)
_MASTODON = Upload(
    [f"media_attachments/files/{{digits:threes}}/{style}/{{sha1:..16}}.png" for style in ("original", "small")],
    {"*media_attachments.file_file_name": "{0:base}"},
)
_WORDPRESS = Upload(
    ["2026/{month}/{counted:slug}.{ext}", "2026/{month}/{counted:slug}-150x150.{ext}"],
    {
        "*wp_posts.guid": "https://blog.example/wp-content/uploads/{0}",
        "wp_posts.post_title": "{stem}",
        "*wp_postmeta.meta_value": "{0}",
        "wp_sizes.meta_value": 'a:1:{{s:9:"thumbnail";a:1:{{s:4:"file";s:{1:base|length}:"{1:base}";}}}}',
    },
)
_CARRIERWAVE = Upload(
    ["uploads/user/avatar/{id}/{stem:slug}.{ext}", "uploads/user/avatar/{id}/thumb_{stem:slug}.{ext}"],
    {"users.id::bigint": "{id}", "*users.avatar": "{0:base}"},
)
_GHOST = Upload(
    [f"images/{size}2026/{{month}}/{{counted:slug}}.{{ext}}" for size in ("", "size/w600/")],
    {"*posts.feature_image": "__GHOST_URL__/content/{0}"},
)
_MOODLE = Upload(
    ["filedir/{sha1:..2}/{sha1:2..4}/{sha1}"],
    {"*mdl_files.contenthash": "{sha1}", "mdl_files.pathnamehash": "{sha256:..40}", "mdl_files.filename": "{name}"},
)

WELL_KNOWN = {
    "Wagtail": Layout(
        Upload(
            ["original_images/{suffixed}.{ext}", "images/{suffixed}.2e16d0ba.fill-100x100.{ext}"],
            {"*image.file": "{0}", "image.title": "{stem}", "*rendition.file": "{1}"},
        ),
        finds=90,
    ),
    "Mattermost": Layout(
        Upload(
            [f"{_MATTERMOST}/{name}" for name in ("{name}", "{stem}_thumb.jpg", "{stem}_preview.jpg")],
            {
                "fileinfo.id": "{key:..26}",
                "fileinfo.name": "{name}",
                "*fileinfo.path": "{0}",
                "*fileinfo.thumbnailpath": "{1}",
                "*fileinfo.previewpath": "{2}",
            },
        ),
        finds=91,
    ),
    "Immich": Layout(
        Upload(
            [
                "upload/{owner}/{uuid:..2}/{uuid:2..4}/{uuid}.{ext}",
                "thumbs/{owner}/{uuid2:..2}/{uuid2:2..4}/{uuid2}-preview.jpeg",
            ],
            {
                "asset.id::uuid": "{uuid2}",
                "asset.owner::uuid": "{owner}",
                "*asset.originalpath": "/data/{0}",
                "asset.filename": "{name}",
                "*asset_file.path": "/data/{1}",
            },
        ),
        finds=95,
    ),
    "Outline": Layout(
        Upload(
            ["uploads/{owner}/{uuid}/{name}"],
            {
                "attachments.id::uuid": "{uuid}",
                "*attachments.key": "{0}",
                "documents.text": "![](/api/attachments.redirect?id={uuid})",
            },
        ),
        finds=95,
    ),
    "Chatwoot": Layout(
        Upload(
            ["{key:..2}/{key:2..4}/{key}", f"va/ri/variants/{{key}}/{'5d41402a' * 8}"],
            {"*blobs.key": "{key}", "blobs.filename": "{name}"},
        ),
        finds=95,
    ),
    "Odoo": Layout(
        Upload(
            ["filestore/db/{sha1:..2}/{sha1}"],
            {"*attachment.store_fname": "{sha1:..2}/{sha1}", "attachment.sum": "{sha1}", "attachment.name": "{name}"},
        ),
        finds=95,
    ),
    "Payload": Layout(
        Upload(
            ["media/{counted}.{ext}", "media/{counted}-400x300.{ext}"],
            {
                "*media.filename": "{0:base}",
                "media.url": "/api/media/file/{0:base|url}",
                "*media.sizes_card_filename": "{1:base}",
            },
        ),
        finds=80,
    ),
    "Paperless": Layout(_PAPERLESS, finds=29),
    "Paperless with a query": Layout(
        _PAPERLESS,
        query="SELECT 'originals/' || filename FROM document"
        " UNION ALL SELECT 'archive/' || archive_filename FROM document"
        " UNION ALL SELECT 'thumbnails/' || substr(CAST(10000000 + id AS text), 2) || '.webp' FROM document",
        finds=95,
    ),
    "Directus": Layout(
        Upload(
            ["{uuid}.{ext}", f"{{uuid}}__{'7abd30a5' * 5}.webp"],
            {"files.id::uuid": "{uuid}", "*files.filename_disk": "{0}", "files.filename_download": "{name}"},
        ),
        finds=47,
    ),
    "Zulip": Layout(
        Upload(["avatars/2/{sha1}.png"], when=one_in(6), fate=Fate.USED),  # a salted hash of the user's id
        _ZULIP_ATTACHMENT,
        finds=53,
    ),
    "NetBox": Layout(
        Upload(  # the index of sorl-thumbnail lies outside the database
            ["devicetype-images/{suffixed}.{ext}", "cache/{sha1:..2}/{sha1:2..4}/{sha1:..32}.jpg"],
            {"*devicetype.front_image": "{0}"},
        ),
        finds=47,
    ),
    "Supabase": Layout(
        Upload(
            ["tenant/pictures/{suffixed}.{ext}/{uuid}"],
            {"objects.bucket_id": "pictures", "objects.name": "{suffixed}.{ext}", "*objects.version": "{uuid}"},
        ),
        finds=95,
    ),
    "Strapi": Layout(
        Upload(
            ["uploads/{stem:slug}_{sha1:..10}.{ext}", "uploads/thumbnail_{stem:slug}_{sha1:..10}.{ext}"],
            {
                "files.hash": "{stem:slug}_{sha1:..10}",
                "files.ext": ".{ext}",
                "*files.url": "/{0}",
                "*files.formats::jsonb": {"thumbnail": {"url": "/{1}"}},
            },
        ),
        finds=95,
    ),
    "Shrine": Layout(
        Upload(
            ["store/{sha1:..32}.{ext}", "store/{sha256:..32}.jpg"],
            {
                "*photos.image_data": {
                    "id": "{0:base}",
                    "metadata": {"filename": "{name}"},
                    "derivatives": {"small": {"id": "{1:base}"}},
                }
            },
        ),
        finds=95,
    ),
    "Discourse": Layout(
        Upload(
            ["original/2X/{sha1:..1}/{sha1}.{ext}", "optimized/2X/{sha1:..1}/{sha1}_2_690x388.jpg"],
            {
                "*uploads.url": "/uploads/default/{0}",
                "uploads.sha1": "{sha1}",
                "uploads.original_filename": "{name}",
                "*optimized_images.url": "/uploads/default/{1}",
            },
        ),
        finds=95,
    ),
    "Gitea": Layout(
        Upload(
            ["attachments/{uuid:..1}/{uuid:1..2}/{uuid}", "lfs/{sha256:..2}/{sha256:2..4}/{sha256:4..}"],
            {"*attachment.uuid::uuid": "{uuid}", "attachment.name": "{name}", "*lfs_meta_object.oid": "{sha256}"},
        ),
        finds=95,
    ),
    "Mastodon": Layout(
        replace(_MASTODON, files=[_MASTODON.files[0].replace(".png", ".mp4"), _MASTODON.files[1]], when=one_in(4)),
        _MASTODON,
        finds=73,
    ),
    "Laravel": Layout(
        Upload(
            ["{id}/{stem:slug}.{ext}", "{id}/conversions/{stem:slug}-thumb.jpg"],
            {"media.id::bigint": "{id}", "media.name": "{stem}", "*media.file_name": "{0:base}"},
        ),
        finds=21,
    ),
    "Synapse": Layout(
        Upload(
            [f"local_content/{_SYNAPSE}", f"local_thumbnails/{_SYNAPSE}/32-32-image-png-crop"],
            {"*local_media.media_id": "{token}", "local_media.upload_name": "{name}"},
        ),
        finds=95,
    ),
    "BookStack": Layout(
        Upload(
            [f"uploads/images/gallery/2026-{{month}}/{size}{{suffixed}}.{{ext}}" for size in ("", "thumbs-150-150/")],
            {"images.name": "{name}", "*images.path": "/{0}", "*images.url": "https://wiki.example/{0}"},
        ),
        finds=47,
    ),
    "WordPress": Layout(
        replace(  # a post goes on showing a picture that has left the media library
            _WORDPRESS,
            lasting_rows={"wp_posts.post_content": '<img src="/wp-content/uploads/{0:url}" srcset="{1:url} 150w">'},
            when=one_in(9),
            fate=Fate.STILL_NEEDED,
        ),
        _WORDPRESS,
        finds=47,
    ),
    "Paperclip": Layout(
        Upload(
            [f"users/avatars/{{padded:threes}}/{style}/{{stem:slug}}.{{ext}}" for style in ("original", "thumb")],
            {"users.id::bigint": "{id}", "?users.avatar_file_name": "{0:base}"},
        ),
        finds=0,
    ),
    "CarrierWave": Layout(_CARRIERWAVE, finds=21),
    "CarrierWave with a query": Layout(
        _CARRIERWAVE, query="SELECT 'uploads/user/avatar/' || id || '/*' FROM users", finds=74
    ),
    "MediaWiki": Layout(
        Upload(
            [
                "{sha1:..1}/{sha1:..2}/{counted:slug}.{ext}",
                "thumb/{sha1:..1}/{sha1:..2}/{counted:slug}.{ext}/120px-{counted:slug}.{ext}",
                "archive/{sha1:..1}/{sha1:..2}/2026{month}01{digits:..6}!{counted:slug}.{ext}",
            ],
            {
                "*image.img_name::bytea": "{0:base}",
                "?oldimage.oi_name::bytea": "{0:base}",
                "*oldimage.oi_archive_name::bytea": "{2:base}",
                "text.old_text::bytea": "See [[File:{counted}.{ext}|thumb]].",
            },
        ),
        finds=66,
    ),
    "Nextcloud": Layout(
        Upload(  # the path lacks its user, so that several users have the same one
            ["user{owner:..4}/files/Photos/{name}", "appdata_oc/preview/{sha1:..1}/{sha1:1..2}/{id}/256-256-crop.jpg"],
            {
                "oc_filecache.id::bigint": "{id}",
                "*oc_filecache.path": "files/Photos/{name}",
                "oc_filecache.name": "{name}",
            },
        ),
        finds=31,
    ),
    "Nextcloud in a bucket": Layout(
        Upload(["urn:oid:{id}"], {"oc_filecache.id::bigint": "{id}", "oc_filecache.path": "files/Photos/{name}"}),
        query="SELECT 'urn:oid:' || id FROM oc_filecache",
        finds=95,
    ),
    "Ghost": Layout(
        replace(
            _GHOST,
            rows={"*posts.lexical": {"root": {"children": [{"type": "image", "src": "__GHOST_URL__/content/{0}"}]}}},
            when=one_in(2),
        ),
        _GHOST,
        finds=47,
    ),
    "Drupal": Layout(
        Upload(
            [f"{style}2026-{{month}}/{{counted}}.{{ext}}" for style in ("", "styles/thumbnail/public/")],
            {
                "file_managed.uuid": "{uuid}",
                "?file_managed.filename": "{name}",
                "*file_managed.uri": "public://{0}",
            },
        ),
        finds=49,
    ),
    "Moodle": Layout(
        Upload(  # many rows share a file with the same content
            ["filedir/{owner:..2}/{owner:2..4}/{owner:bare}"], {"*mdl_files.contenthash": "{0:base}"}, when=one_in(3)
        ),
        _MOODLE,
        finds=95,
    ),
    "Keystone": Layout(
        Upload(["images/{token:..22}.{ext}"], {"*post.image_id": "{token:..22}", "post.image_extension": "{ext}"}),
        finds=95,
    ),
    "PocketBase": Layout(
        Upload(
            [
                "pbc_1125843985/{key:..15}/{stem:slug}_{key:18..}.{ext}",
                "pbc_1125843985/{key:..15}/{stem:slug}_{key:18..}.{ext}.attrs",
                "pbc_1125843985/{key:..15}/thumbs_{stem:slug}_{key:18..}.{ext}/100x100_{stem:slug}_{key:18..}.{ext}",
            ],
            {"*posts.id": "{key:..15}", "*posts.documents": ["{0:base}"], "collections.id": "pbc_1125843985"},
        ),
        finds=95,
    ),
    "Redmine": Layout(
        Upload(
            ["2026/{month}/{digits:..12}_{stem:slug}.{ext}", "thumbnails/{sha256}_{id}_100.thumb"],
            {
                "attachments.filename": "{name}",
                "attachments.disk_directory": "2026/{month}",
                "*attachments.disk_filename": "{0:base}",
                "attachments.digest": "{sha256}",
            },
        ),
        finds=47,
    ),
    "GitLab": Layout(
        Upload(
            ["@hashed/{owner:..2}/{owner:2..4}/{owner:bare}/{sha1:..32}/{stem:slug}.{ext}"],
            {
                "*uploads.path": "{sha1:..32}/{0:base}",
                "uploads.secret": "{sha1:..32}",
                "notes.note": "![{stem}](/uploads/{sha1:..32}/{0:base})",
            },
        ),
        finds=95,
    ),
}
