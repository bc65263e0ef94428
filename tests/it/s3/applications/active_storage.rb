# Active Storage, the storage driver of Rails, publishes files in the public bucket `media`.

require "active_support/all"
require "active_storage"
require "active_storage/service"
require "net/http"

settings = { service: "S3", bucket: "media", public: true, endpoint: ENV["AWS_ENDPOINT_URL"], force_path_style: true }
service = ActiveStorage::Service.configure(:s3, s3: settings.merge(upload: { multipart_threshold: 5.megabytes }))
files = { "small" => Random.bytes(1000), "in parts" => Random.bytes(6.megabytes), "direct" => Random.bytes(1000) }

files.each do |key, content|
  options = { content_type: "image/png", checksum: Digest::MD5.base64digest(content) }
  if key == "direct"
    # A browser uploads to a presigned URL, which has the ACL in its query.
    target = URI(service.url_for_direct_upload(key, expires_in: 300, content_length: content.size, **options))
    headers = service.headers_for_direct_upload(key, **options).compact
    Net::HTTP.start(target.host, target.port) { |http| http.put(target.request_uri, content, headers).value }
  else
    service.upload(key, StringIO.new(content), **options)
  end
  url = URI(service.url(key))
  raise "#{url} is signed or has the wrong content" if url.query || Net::HTTP.get(url) != content
  service.delete(key)
  raise "#{url} was not deleted" unless Net::HTTP.get_response(url).code == "404"
end
