FROM python:3.13-slim
RUN pip install --no-cache-dir 'psycopg2-binary==2.9.*'
ENV PYTHONUNBUFFERED=1
WORKDIR /app
COPY app .
USER nobody
EXPOSE 8000
CMD ["python", "web.py"]
