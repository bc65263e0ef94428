# `s3_object` asks for AES256 unless it is told otherwise, and sets the ACL again after each upload.
- hosts: localhost
  gather_facts: false
  tasks:
    - amazon.aws.s3_object: { mode: put, bucket: private, object: notes.txt, content: hello }
    - amazon.aws.s3_object: { mode: put, bucket: private, object: notes.txt, content: hello }
      register: repeated
      failed_when: repeated is failed or repeated is changed
    - amazon.aws.s3_object: { mode: getstr, bucket: private, object: notes.txt }
      register: download
      failed_when: download.contents != 'hello'
    - amazon.aws.s3_object: { mode: put, bucket: media, object: notes.txt, content: hello, permission: public-read }
      register: published
    # The module reports a presigned URL, but a public file needs no signature.
    - assert: { that: "lookup('url', published.url.split('?')[0]) == 'hello'" }
    - amazon.aws.s3_object: { mode: delobj, bucket: media, object: notes.txt }
    - amazon.aws.s3_object: { mode: list, bucket: media }
      register: listing
      failed_when: listing.s3_keys != []
