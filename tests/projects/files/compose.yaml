services:
  writer:
    build: .
    init: true
    command: /app/scripts/write.sh
    environment: [VERSION]
    volumes:
      - ./scripts:/app/scripts:ro
      - ./settings.ini:/app/settings.ini:ro
      - ./public:/app/public
      - ./public/uploads:/app/public/uploads
      - ./data:/app/data
      - named:/app/named
      - /app/anonymous
  reader:
    image: busybox
    init: true
    command: sleep 1d
    volumes:
      - ./data:/app/data:ro
      - named:/app/named:ro
    depends_on: [writer]
volumes:
  named:
