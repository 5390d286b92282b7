FROM django:lab
WORKDIR /app
COPY . .
